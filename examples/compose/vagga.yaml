# The image of both services: Debian's static BusyBox and two CGI scripts.
containers:
  debian:
    setup:
    - !Debian bookworm
    - !Install [busybox-static]

  app:
    setup:
    - !Build { container: debian, source: /usr/bin, path: /bin, rules: [/busybox] }
    - !Copy { source: /work, path: /srv, rules: [/web, /store] }
    auto-clean: true

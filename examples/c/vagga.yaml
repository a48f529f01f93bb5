containers:
  squeeze:
    setup:
    - !Debian bookworm
    - !Install [zlib1g]
    - !BuildDeps [gcc, libc6-dev, make, zlib1g-dev]
    - !Copy { source: /work/src, path: /tmp/src }
    - !Sh make -C /tmp/src install

  compiler:
    setup:
    - !Debian bookworm
    - !Install [gcc, libc6-dev, make, zlib1g-dev]

commands:
  squeeze: !Command
    description: Print a file's compressed size
    container: squeeze
    run: [squeeze]
  make: !Command
    description: Build in the project directory, for development
    container: compiler
    run: [make, -C, src]
  test: !Command
    description: Test the installed program
    container: squeeze
    run: |
      set -e
      head -c 100000 /dev/zero > /tmp/zeros
      [ "$(squeeze /tmp/zeros)" = "/tmp/zeros: 100000 -> 120" ]
      ! squeeze /tmp/missing 2> /dev/null
      echo fine

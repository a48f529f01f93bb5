FROM scratch
COPY busybox /bin/
COPY --chown=1000:1000 web /srv/web
COPY code /srv/web/
USER 1000

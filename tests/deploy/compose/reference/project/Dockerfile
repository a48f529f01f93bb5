FROM scratch AS base
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir -p /etc /root /home/app /www /seeded/part/inside /nocopy /owned /hidden && mkdir -m 1777 /tmp \
 && printf 'root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n' > /etc/passwd \
 && printf 'root:x:0:\nstaff:x:50:app\naudio:x:29:\napp:x:1000:\n' > /etc/group \
 && echo 'hosts: files dns' > /etc/nsswitch.conf \
 && echo hello > /www/index.html && touch -d '2020-02-03 04:05:06' /www/index.html \
 && echo x > /owned/setuid && chown -R 1000:50 /owned && chmod 4750 /owned/setuid && chmod 2770 /owned \
 && echo x > /www/linked && ln /www/linked /www/hard && ln -s index.html /www/soft \
 && echo seed > /seeded/file && chown -R 1000:1000 /seeded && chmod 750 /seeded \
 && echo seed > /nocopy/file && echo image > /hidden/file
COPY bin/ /bin/
CMD ["observe", "defaults"]

FROM base AS settings
ARG FLAVOUR=default
ARG UNUSED=kept
ENV FROM_IMAGE="image value" OVERRIDDEN=image BUILT_WITH=$FLAVOUR PATH=/opt/bin:/bin
WORKDIR /srv/app
USER app
EXPOSE 7999
ENTRYPOINT ["observe", "process"]
CMD ["from", "the image"]

FROM base AS shell-form
ENV WORD=expanded
USER 1234
ENTRYPOINT observe process $WORD "two words"
CMD ["ignored"]

FROM base AS database
HEALTHCHECK --interval=1s --retries=100 CMD test -e /tmp/ready
CMD ["sh", "-c", "sleep 2; httpd -p 5432 -h /www; touch /tmp/ready; exec sleep 100000"]

FROM base AS state
COPY version /version
VOLUME /declared
STOPSIGNAL SIGUSR1
CMD ["observe", "state"]

FROM base AS forms
SHELL ["/bin/env", "CHOSEN_SHELL=yes", "/bin/sh", "-c"]
ENV FROM_IMAGE old form
WORKDIR /srv
WORKDIR relative/below
USER app:staff
EXPOSE 7000-7002 7003/udp
HEALTHCHECK --interval=1h --timeout=1m --retries=100 CMD record-check "$FROM_IMAGE"
CMD exec observe checks $CHOSEN_SHELL

FROM oci:image
RUN mkdir -p /built/seed && cd /built && echo 'app ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/app \
 && echo '* * * * * root true from cron.d' > /etc/cron.d/job \
 && cp /bin/cat capable && setcap cap_dac_override=ep capable \
 && cp /usr/bin/id setgid && chown 5:50 setgid && chmod 2755 setgid && ln setgid linked \
 && for name in equal same private seed/equal seed/same seed/setuid; do echo text > $name; done \
 && chmod 600 private && ln seed/same seed/linked && ln -s same seed/soft && chown -hR app: seed && chmod 4755 seed/setuid \
 && rm -f /etc/mtab && find . /etc/cron.d/job /etc/sudoers.d/app -exec touch -h -d @1600000000 {} + \
 && touch -d @1600000000 /etc/cron.d /etc/sudoers.d

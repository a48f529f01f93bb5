FROM scratch
COPY busybox /bin/busybox
COPY rows /www/cgi-bin/rows
RUN ["/bin/busybox", "--install", "-s", "/bin"]

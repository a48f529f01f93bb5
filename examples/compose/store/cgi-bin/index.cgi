#!/bin/busybox sh
# Count a visit in the volume, one byte each, and return the total.
echo >> /data/visits
printf 'Content-Type: text/plain\r\n\r\n%s\n' "$(stat -c %s /data/visits)"

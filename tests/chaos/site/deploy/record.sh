# record.sh NAME COMMAND...: note the start in the ledger that all nodes share, and whether another NAME is running.
name="$1"
shift
exec 9>> "/ledger/$name.lock"
flock --nonblock 9 && company=alone || company=overlap
echo "$(date +%s.%N) $(cat /proc/sys/kernel/hostname) $name $(cat /config/code) $company" >> /ledger/starts
exec "$@"

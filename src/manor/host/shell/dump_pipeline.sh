#!/bin/sh
# Runs the shell $0 with these arguments. If they pipe into a program that compresses or encrypts, which would hide a
# failed dump, the shell gets `pipefail`. Other scripts may rely on its absence, as in `ls | head -1`.
# An older dash lacks that option, but Debian and Ubuntu always have bash, which can stand in for it.
for packer in gzip pigz bzip2 xz zstd lz4 brotli gpg 'age -' openssl base64; do
    case "$*" in
    --*) ;; # bash takes its long options only first
    *\|*"$packer"*)
        if "$0" -o pipefail -c : 2>/dev/null; then exec "$0" -o pipefail "$@"; fi
        if command -v bash >/dev/null; then exec bash --posix +B -O xpg_echo -o pipefail "$@"; fi
        ;;
    esac
done
exec "$0" "$@"

#!/bin/sh
# Runs the shell $0 with these arguments. If they pipe into a program that compresses or encrypts, which would hide a
# failed dump, the shell gets `pipefail` if it has that. Other scripts may rely on its absence, as in `ls | head -1`.
for packer in gzip pigz bzip2 xz zstd lz4 brotli gpg 'age -' openssl base64; do
    case "$*" in
    --*) ;; # bash takes its long options only first
    *\|*"$packer"*) if "$0" -o pipefail -c : 2>/dev/null; then exec "$0" -o pipefail "$@"; fi ;;
    esac
done
exec "$0" "$@"

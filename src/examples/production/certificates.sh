#!/bin/sh
# Creates a key and its certificate in a new folder that only you can read. It fails if that folder exists.
#
#   sh certificates.sh ca               tls/ca/ca.key and ca.pem, valid for ten years
#   sh certificates.sh host 10.0.0.1    tls/10.0.0.1/host.key and host.pem, valid for one year
#   sh certificates.sh client billing   tls/billing/client.key and client.pem, valid for one year
set -eu
umask 077
kind=${1:-}
name=${2:-ca}
days=365
signer="-CA tls/ca/ca.pem -CAkey tls/ca/ca.key"

# Each certificate needs an extension. Without one, OpenSSL 3.0 issues X.509 version 1, which the client rejects.
case $kind:$# in
    ca:1)
        days=3650
        signer="-signkey tls/ca/ca.key"
        extensions="basicConstraints=critical,CA:TRUE keyUsage=critical,keyCertSign" ;;
    # A data host also connects to the others.
    host:2) extensions="extendedKeyUsage=serverAuth,clientAuth subjectAltName=DNS:redis.internal,IP:$name" ;;
    # With `serverAuth`, a client could pose as a replica, and receive the sentinels' password.
    client:2) extensions="extendedKeyUsage=clientAuth" ;;
    *) echo "usage: certificates.sh ca | host IP_ADDRESS | client NAME" >&2; exit 1 ;;
esac

folder=tls/$name
mkdir -p tls
mkdir -m 700 "$folder"
trap 'rm -rf "$folder"' EXIT
trap 'exit 1' HUP INT TERM

file=$folder/$kind
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$file.key"
openssl req -new -key "$file.key" -subj "/CN=$name" -out "$file.csr"

# The key IDs distinguish the old CA from the new one during a rotation.
printf '%s\n' $extensions subjectKeyIdentifier=hash authorityKeyIdentifier=keyid >"$file.ext"
serial=$(openssl rand -hex 16)
openssl x509 -req -in "$file.csr" -extfile "$file.ext" $signer -set_serial "0x$serial" -days "$days" -out "$file.pem"

rm "$file.csr" "$file.ext"
trap - EXIT

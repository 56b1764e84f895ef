#!/bin/sh
# Runs nginx and reloads it when certmesh replaces the certificate or the CRL. A hook cannot do
# that, because it runs in another container.
set -u
checksum() { cat /tls/combined.pem /tls/ca.pem /tls/crl.pem 2>/dev/null | cksum; }

trap 'exit 0' TERM QUIT
until test -e /tls/combined.pem && test -e /tls/crl.pem; do sleep 1; done
loaded=$(checksum)
nginx -e stderr -c /config/nginx.conf &
nginx=$!
trap 'kill -QUIT $nginx' TERM QUIT
while kill -0 $nginx 2>/dev/null; do
    sleep 2
    current=$(checksum)
    test "$current" = "$loaded" || { kill -HUP $nginx; loaded=$current; }
done
wait $nginx

#!/bin/sh
# Creates the unusual certificates and the revocation list in this directory. It needs OpenSSL 3.0:
# later versions do not write version 1 certificates by default.
set -eu
out=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
openssl ecparam -name prime256v1 -genkey -out key
openssl req -x509 -key key -subj /CN=ca -out ca
echo 'subjectAltName=DNS:a.example,IP:10.0.0.1' > names
{ cat names; echo '2.25.329800735698586629295641978511506172918=ASN1:NULL'; } > uuid

# Arguments: file, subject, string type, serial number, options of `openssl x509`.
issue() {
    printf '[req]\ndistinguished_name=dn\nstring_mask=%s\n[dn]\n' "$3" > request.cnf
    openssl req -new -config request.cnf -key key -utf8 -subj "$2" -out request
    file=$1 serial=$4
    shift 4
    openssl x509 -req -in request -CA ca -CAkey key -set_serial "$serial" -out "$out/$file" "$@"
}
issue v1.crt /CN=old utf8only 1
issue long-serial.crt /CN=first/CN=last utf8only 0x7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f7f -extfile names
issue negative-serial.crt /CN=teletex_name MASK:0x4 -5 -extfile names
issue bmp.crt /CN=jörg MASK:0x800 2 -extfile names
issue uuid-extension.crt /CN=ann utf8only 3 -extfile uuid
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -keyout p521 -multivalue-rdn -out "$out/p521.crt" \
    -subj '/C=DE/O=Acme, Inc./OU=a+UID=7/CN=#kafka /emailAddress=a@b'

# Without `crlnumber`, openssl writes a version 1 list.
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\n' > ca.cnf
touch index
for file in v1 long-serial uuid-extension; do
    openssl ca -config ca.cnf -cert ca -keyfile key -revoke "$out/$file.crt"
done
openssl ca -config ca.cnf -cert ca -keyfile key -gencrl -crldays 30 -out "$out/v1.crl"

#!/usr/bin/env bash
# Regenerates the fixtures of tests/process/tls/certificates.rs with OpenSSL, as an operator would.
# Needs OpenSSL 3.0 or 3.1: later versions no longer create version 1 certificates by default.
# NAME.pem holds a key, its certificate and any intermediate CA. trusted.crt is the --trusted-ca-file.
set -euo pipefail
cd "$(dirname "$0")"
out=$PWD
cd "$(mktemp -d)"
trap 'rm -r "$PWD"' EXIT

# issue NAME COMMON_NAME ISSUER [EXTENSION...]. KEY selects the key, MASK the string type of the subject.
issue() {
  local name=$1 common_name=$2 issuer=$3 options=(-days 36500 -sha256)
  shift 3
  printf '[req]\ndistinguished_name=dn\nstring_mask=%s\n[dn]\n' "${MASK:-utf8only}" >config
  # shellcheck disable=SC2086
  openssl req -new -config config -utf8 -nodes -newkey ${KEY:-ec -pkeyopt ec_paramgen_curve:P-256} \
    -keyout "$name.key" -subj "/CN=$common_name" -out request 2>/dev/null
  if [ $# -gt 0 ]; then printf '%s\n' "$@" >extensions && options+=(-extfile extensions); fi
  if [ "$issuer" = self ]; then options+=(-signkey "$name.key"); else options+=(-CA "$issuer.crt" -CAkey "$issuer.key"); fi
  openssl x509 -req -in request "${options[@]}" -out "$name.crt" 2>/dev/null
}
write_pem() { cat "$1.key" "${@/%/.crt}" >"$out/$1.pem"; }

ca=basicConstraints=critical,CA:TRUE
leaf=basicConstraints=CA:FALSE
loopback=subjectAltName=IP:127.0.0.1
issue ca ca self $ca
issue server root ca $leaf $loopback && write_pem server
issue pinned pinned self $leaf && write_pem pinned
issue signed-by-pinned root pinned $leaf $loopback && write_pem signed-by-pinned
issue pathlen0 pathlen0 self $ca,pathlen:0
issue below-pathlen0 root pathlen0 $leaf && write_pem below-pathlen0
issue intermediate intermediate pathlen0 $ca
issue beyond-pathlen0 root intermediate $leaf && write_pem beyond-pathlen0 intermediate
KEY=rsa:2048 issue v1 root ca && write_pem v1
KEY='ec -pkeyopt ec_paramgen_curve:P-521' issue p521 p521 self $ca
issue signed-by-p521 root p521 $leaf && write_pem signed-by-p521
issue wildcard root ca $leaf 'subjectAltName=DNS:*.etcd' && write_pem wildcard
issue any-usage root ca $leaf extendedKeyUsage=anyExtendedKeyUsage && write_pem any-usage
MASK=MASK:0x800 issue bmp root ca $leaf && write_pem bmp
KEY=rsa:2560 issue rsa2560 root ca $leaf $loopback && write_pem rsa2560
issue extensions extensions ca $ca,pathlen:1 keyUsage=critical,keyCertSign extendedKeyUsage=clientAuth \
  'subjectAltName=DNS:a.etcd,IP:::1,email:a@b.etcd,URI:https://a@b.etcd:1/%20' certificatePolicies=1.2.3 \
  'nameConstraints=permitted;DNS:.etcd,permitted;email:a@b.etcd,excluded;IP:10.0.0.0/255.0.0.0,excluded;URI:c.etcd' \
  policyMappings=1.2.3:1.2.4 policyConstraints=requireExplicitPolicy:0 inhibitAnyPolicy=1 \
  crlDistributionPoints=URI:http://etcd/ 'authorityInfoAccess=OCSP;URI:http://etcd/' && write_pem extensions
cat ca.crt pinned.crt pathlen0.crt p521.crt >"$out/trusted.crt"

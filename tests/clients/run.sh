#!/usr/bin/env bash
# Runs third-party clients against detcd with TLS and authentication (see README.md):
#   run.sh DETCD ETCDCTL DIRECTORY [CLIENT…]
# Client packages are cached in DIRECTORY. Fails if a client fails or cannot be installed.
set -euo pipefail
detcd=$(realpath "$1") etcdctl=$(realpath "$2")
mkdir -p "$3"
directory=$(realpath "$3")
shift 3
cd "$(dirname "$0")"
clients=("$@")
[ ${#clients[@]} -gt 0 ] || clients=(go-3.4 go-3.5.0 grpcio python gateway node browser java rust)

port=${PORT:-23790}
rm -rf "$directory/data"
export CA="$directory/ca.pem" HOST=localhost PORT=$port PLAINTEXT_PORT=$((port + 2)) SOCKET="$directory/detcd.sock"

# Creates a temporary CA, and certificates for the server, for a client without a CN, and for carol.
certificates() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /O=detcd/CN=authority \
        -keyout "$directory/ca.key" -out "$CA" 2>/dev/null
    for name in server nameless carol; do
        local subject=/O=detcd
        [ $name != carol ] || subject=/O=detcd/CN=carol
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj $subject \
            -keyout "$directory/$name.key" -out "$directory/$name.csr" 2>/dev/null
        openssl x509 -req -in "$directory/$name.csr" -CA "$CA" -CAkey "$directory/ca.key" -CAcreateserial -days 2 -out "$directory/$name.pem" \
            -extfile <(printf 'subjectAltName=DNS:localhost,IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n') 2>/dev/null
    done
}

serve() {
    "$detcd" --data-dir "$directory/data" --listen-client-urls "https://127.0.0.1:$port,http://127.0.0.1:$PLAINTEXT_PORT,unix://$SOCKET" \
        --advertise-client-urls "https://127.0.0.1:$port" \
        --listen-peer-urls "http://127.0.0.1:$((port + 1))" --initial-advertise-peer-urls "http://127.0.0.1:$((port + 1))" \
        --initial-cluster "default=http://127.0.0.1:$((port + 1))" \
        --cert-file "$directory/server.pem" --key-file "$directory/server.key" --trusted-ca-file "$CA" --client-cert-auth 2>"$directory/detcd.log" &
    server=$!
    trap 'kill $server 2>/dev/null; wait $server 2>/dev/null || true' EXIT
}

# Creates the users with etcdctl. alice has a password and carol a certificate. Both can read and write app/.
users() {
    ctl() {
        "$etcdctl" --endpoints "https://127.0.0.1:$port" --cacert "$CA" --cert "$directory/nameless.pem" --key "$directory/nameless.key" "$@" >/dev/null
    }
    for _ in $(seq 100); do
        ! ctl endpoint health 2>/dev/null || break
        sleep 0.1
    done
    ctl user add root:secret
    ctl user grant-role root root
    ctl role add app
    ctl role grant-permission app readwrite app/ --prefix
    ctl user add alice:"pass word"
    ctl user add carol --no-password
    ctl user grant-role alice app
    ctl user grant-role carol app
    ctl auth enable
}

# CLIENT_install installs a client with its language's package manager. Versions are pinned in the client's directory.
# go_install DIRECTORY IMPORT_PATH: both versions build the same source.
go_install() {
    mkdir -p "$directory/$1"
    sed "s|go.etcd.io/etcd/client/v3|$2|" go/main.go >"$directory/$1/main.go"
    cp "go/$1.mod" "$directory/$1/go.mod"
    (cd "$directory/$1" && go build -mod=mod -o client .)
}
go-3.4_install() { go_install go-3.4 go.etcd.io/etcd/clientv3; }
go-3.4_run() { timeout 60 "$directory/go-3.4/client"; }
go-3.5.0_install() { go_install go-3.5.0 go.etcd.io/etcd/client/v3; }
go-3.5.0_run() { timeout 60 "$directory/go-3.5.0/client"; }
grpcio_install() { python_install; }
grpcio_run() { timeout 60 "$directory/python/bin/python" grpcio/client.py; }
python_install() { ./install.sh "$directory" python; }
python_run() { timeout 60 "$directory/python/bin/python" python/client.py; }
gateway_install() {
    [ -x "$directory/gateway/bin/python" ] || python3 -m venv "$directory/gateway"
    "$directory/gateway/bin/pip" install --quiet --disable-pip-version-check -r gateway/requirements.txt
}
gateway_run() { timeout 60 "$directory/gateway/bin/python" gateway/client.py; }
node_install() { ./install.sh "$directory" node; }
node_run() { timeout 60 node "$directory/node/client.js"; }
browser_install() { type node certutil pk12util "${CHROMIUM:-chromium}"; }
browser_run() { timeout 60 node browser/client.js "${CHROMIUM:-chromium}" "$directory/browser"; }
java_install() { ./install.sh "$directory" java; }
rust_install() {
    mkdir -p "$directory/rust"
    cp -r rust/Cargo.toml rust/src "$directory/rust/"
    cargo build --quiet --manifest-path "$directory/rust/Cargo.toml" --target-dir "$directory/rust/target"
}
rust_run() { timeout 60 "$directory/rust/target/debug/rust-client"; }
java_run() { timeout 60 java -cp "$directory/java/classes:$directory/java/dependency/*" Main; }

certificates
serve
users
passed=0 failed=0
for client in "${clients[@]}"; do
    if ! "${client}_install" >"$directory/$client.log" 2>&1; then
        echo "$client: installation failed, see $directory/$client.log"
        failed=$((failed + 1))
        continue
    fi
    # Authenticate once by password and once by certificate CN.
    for user in alice carol; do
        name=$([ $user = carol ] && echo carol || echo nameless)
        password=$([ $user = carol ] || echo "pass word")
        started=$SECONDS
        if CERT="$directory/$name.pem" KEY="$directory/$name.key" NAME=$user PASSWORD=$password "${client}_run"; then
            echo "$client as $user: $((SECONDS - started)) s"
            passed=$((passed + 1))
        else
            echo "$client as $user: FAILED"
            failed=$((failed + 1))
        fi
    done
done
echo "$passed passed, $failed failed"
[ $failed = 0 ]

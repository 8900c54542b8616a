#!/bin/sh
# Compiles the programs against glibc 2.28, and prints their directory, the C toolchain's and Rust's:
#   compile.sh amd64|arm64
# glibc rather than musl: it follows nsswitch.conf and resolv.conf as Go's resolver does.
set -eu
cd "$(dirname "$0")/../.."
output=$(realpath -m "${CARGO_TARGET_DIR:-target}/portable")
toolchain=$(realpath -m "${RELEASE_TOOLCHAIN:-$output/toolchain}")
rust=1.100.1 gcc=15 glibc=2.28

case ${1:-} in
amd64) machine=x86_64 ;;
arm64) machine=aarch64 ;;
*) echo "unknown architecture '${1:-}': use amd64 or arm64" >&2 && exit 2 ;;
esac
target=$machine-unknown-linux-gnu tools=$toolchain/bin/$machine-conda-linux-gnu

command -v rustup >/dev/null || { echo "rustup not found: install it to fetch Rust $rust" >&2 && exit 1; }
if ! rustup target list --installed --toolchain $rust 2>/dev/null | grep -qx "$target"; then
    rustup toolchain install $rust --no-self-update --profile minimal --target "$target" >&2
fi
rust_root=$(rustup run $rust rustc --print sysroot)

if [ ! -e "$toolchain/ready-gcc-$gcc-$glibc" ]; then
    command -v micromamba >/dev/null || { echo "micromamba not found: install it to fetch the C toolchain" >&2 && exit 1; }
    micromamba create -y -p "$toolchain" --override-channels -c conda-forge \
        gcc_impl_linux-64=$gcc gcc_impl_linux-aarch64=$gcc sysroot_linux-64=$glibc sysroot_linux-aarch64=$glibc >&2
    # Otherwise the programs would load libraries from the toolchain's directory on every user's machine.
    sed -i 's/%{!static:-rpath [^}]*}//' "$toolchain"/lib/gcc/*/*/specs
    touch "$toolchain/ready-gcc-$gcc-$glibc"
fi

# With rust-src installed, the compiler would record the standard library's local path. It gets the same name either way.
commit=$("$rust_root/bin/rustc" --version --verbose | sed -n 's/^commit-hash: //p')
remap="'--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo'"
remap="$remap, '--remap-path-prefix=$rust_root/lib/rustlib/src/rust=/rustc/$commit'"
env -u RUSTFLAGS -u SOURCE_DATE_EPOCH "CC_$target=$tools-gcc" "AR_$target=$tools-ar" RUSTC="$rust_root/bin/rustc" \
    DETCD_GIT_SHA="$(git describe --always --dirty --exclude '*')" \
    "$rust_root/bin/cargo" build --release --locked --target "$target" --target-dir "$output" \
    -p detcd-server -p detcd-ctl \
    --config "target.$target.linker = '$tools-gcc'" --config "target.$target.rustflags = [$remap]"
echo "$output/$target/release"
echo "$toolchain"
echo "$rust_root"

#!/bin/sh
# Compiles the programs against glibc 2.28, and prints their directory and the toolchain's:
#   compile.sh amd64|arm64
# glibc rather than musl: it follows nsswitch.conf and resolv.conf as Go's resolver does.
set -eu
cd "$(dirname "$0")/../.."
output=$(realpath -m "${CARGO_TARGET_DIR:-target}/portable")
toolchain=$(realpath -m "${RELEASE_TOOLCHAIN:-$output/toolchain}")
rust=1.95.0 glibc=2.28

case ${1:-} in
amd64) machine=x86_64 build_std= ;;
arm64)
    # The standard library is built from source, so that the toolchain needs no prebuilt one for arm64.
    machine=aarch64 build_std=-Zbuild-std=std,panic_abort
    export RUSTC_BOOTSTRAP=1
    ;;
*) echo "unknown architecture '${1:-}': use amd64 or arm64" >&2 && exit 2 ;;
esac

if [ ! -e "$toolchain/ready-$rust-$glibc" ]; then
    command -v micromamba >/dev/null || { echo "micromamba not found: install it to fetch the release toolchain" >&2 && exit 1; }
    micromamba create -y -p "$toolchain" --override-channels -c conda-forge rust=$rust rust-src=$rust \
        gcc_impl_linux-64=14 gcc_impl_linux-aarch64=14 sysroot_linux-64=$glibc sysroot_linux-aarch64=$glibc >&2
    # Otherwise the programs would load libraries from the toolchain's directory on every user's machine.
    sed -i 's/%{!static:-rpath [^}]*}//' "$toolchain"/lib/gcc/*/*/specs
    touch "$toolchain/ready-$rust-$glibc"
fi

target=$machine-unknown-linux-gnu tools=$toolchain/bin/$machine-conda-linux-gnu
env -u RUSTFLAGS -u SOURCE_DATE_EPOCH "CC_$target=$tools-gcc" "AR_$target=$tools-ar" RUSTC="$toolchain/bin/rustc" \
    DETCD_GIT_SHA="$(git describe --always --dirty --exclude '*')" \
    "$toolchain/bin/cargo" build --release --locked --target "$target" --target-dir "$output" \
    ${build_std:+"$build_std"} -p detcd-server -p detcd-ctl \
    --config "target.$target.linker = '$tools-gcc'" \
    --config "target.$target.rustflags = ['--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo', '--remap-path-prefix=$toolchain=rust']"
echo "$output/$target/release"
echo "$toolchain"

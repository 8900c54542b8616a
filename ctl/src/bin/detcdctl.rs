//! Entry point of `detcdctl`, the etcdctl-compatible client.

fn main() -> std::process::ExitCode {
    detcd_ctl::commands::main()
}

//! `detcdctl`: the client.

fn main() -> std::process::ExitCode {
    detcd_ctl::commands::main()
}

//! `detcdutl`: a member's files, while it does not run.

fn main() -> std::process::ExitCode {
    detcd_ctl::offline::cli::main()
}

//! Entry point of `detcdutl`, which works on the files of a stopped member.

fn main() -> std::process::ExitCode {
    detcd_ctl::offline::cli::main()
}

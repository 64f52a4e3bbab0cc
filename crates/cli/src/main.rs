//! The program `tenure`. Its code is in `lib.rs`, because cargo compiles a library at the same time
//! as the libraries that it uses, but a program only after them.

/// The system's allocator needs a quarter more processor time per request.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    tenure::main()
}

//! The client-only binary: every command that asks a peer, and no peer. It also builds for macOS.

use std::process::ExitCode;

use starling_commands::{Wiring, exit};

fn needs_peer<Arguments>(_: Arguments) -> ExitCode {
    starling_os::say!(
        "starling: this is the client-only build, which cannot run peers or jobs\n\
         hint: connect to a mesh with `starling login`, or install the full build on Linux"
    );
    ExitCode::from(exit::USAGE)
}

fn main() -> ExitCode {
    starling_commands::describe_build(&format!("{}, client only", starling_version::commit!()));
    let wiring = Wiring {
        up: needs_peer,
        demo: needs_peer,
        replay: needs_peer,
        chaos: needs_peer,
        guard: |_, entry| needs_peer(entry),
    };
    starling_commands::run(std::env::args_os(), wiring, needs_peer, needs_peer, needs_peer)
}

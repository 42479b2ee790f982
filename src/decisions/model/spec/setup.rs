//! The words in which a command carries its job's `setup` script.

pub(crate) const SHELL: &str = "/bin/sh";
/// A script whose arguments are the setup script and then the command. As in SkyPilot, a failed setup ends the job with
/// code 100.
const WRAPPER: &str =
    "/bin/sh -c \"$1\" || { echo \"setup failed with exit code $?\" >&2; exit 100; }; shift; exec \"$@\"";
/// The words before the setup script.
pub(crate) const PREFIX: [&str; 4] = [SHELL, "-c", WRAPPER, "setup"];

//! What `-h` prints for the commands whose flags do not fit one screen. `--help` has all of them.

use std::ffi::OsString;

use clap::Command;

const RUN: &str = "\
Submit a command as a job. The current folder is uploaded if the command
names a file in it.

Usage: starling run [OPTIONS] -- CMD...

      --name NAME         Job name (default: the name of the program)
      --checkpoint PATH   Folder with the job's progress, which follows the job
";

const RESUME: &str = "\
Continue an ended job from its checkpoint, or else from its outputs.

Usage: starling resume [OPTIONS] ID [-- CMD...]

      --workdir DIR       Upload this folder in place of the job's code
      --checkpoint PATH   Folder with its progress, if it has no checkpoint yet
      --fork              Branch off a new job, and leave this one as it is
";

const RERUN: &str = "\
Run a job again from the beginning, with the same code and inputs.

Usage: starling rerun [OPTIONS] ID [-- CMD...]

      --workdir DIR       Upload this folder in place of the job's code
      --failed            For an array: only its failed jobs
      --dependents        Also bring back the jobs that were cancelled for it
";

const SHARED: &str = "      --gpus N            GPUs per node, such as 2, H100:2 or 0.25
      --cpus N            CPUs per node
      --memory SIZE       Memory per node, such as 16G
      --nodes N           Number of nodes
      --image IMAGE       Container image
  -e, --env NAME=VALUE    Set a variable; --env-file FILE reads several
      --secret NAME       Give the job a stored secret as a variable
      --data NAME         Dataset that the job reads
      --max-runtime TIME  Time limit for each attempt, such as 2h
      --cluster NAME      Run only on this cluster
  -f, --follow            Stream the logs until the job ends; --wait only waits
      --help              Show all flags, and more examples
";

const PAGES: [(&str, &str, &str); 3] = [
    ("run", RUN, "starling run --gpus 1 --checkpoint ./results -f -- python train.py"),
    ("resume", RESUME, "starling resume train --gpus 2 -e BATCH=16"),
    ("rerun", RERUN, "starling rerun train -e LR=1e-4"),
];

/// clap has one text for both flags, so the short one is set only if the line has `-h`.
pub fn if_asked(root: Command, line: &[OsString]) -> Command {
    if !line.iter().take_while(|word| *word != "--").any(|word| word == "-h") {
        return root;
    }
    root.mut_subcommands(|command| match PAGES.iter().find(|(name, ..)| *name == command.get_name()) {
        Some((_, head, example)) => command.override_help(format!("{head}{SHARED}\nExample: {example}\n")),
        None => command,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_help_fits_one_screen_and_names_real_flags() {
        for (name, _, example) in PAGES {
            let help = |flag| crate::parse(["starling", name, flag]).expect_err("help").to_string();
            let short = help("-h");
            let long = help("--help");
            // The command and the next prompt take a line each.
            assert!(short.lines().count() <= 22 && short.lines().all(|line| line.len() <= 80), "{short}");
            for flag in short.split_whitespace().filter(|word| word.starts_with("--")) {
                assert!(long.contains(flag), "{name} {flag}");
            }
            assert!(long.contains("--stall-timeout"));
            crate::check_spelling(example.split(' ')).expect(example);
        }
    }
}

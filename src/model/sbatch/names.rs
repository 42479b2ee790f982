//! The names of sbatch's options, and their abbreviations.

/// Short options, their long names, and whether they take a value.
pub(super) const SHORT: &[(char, &str, bool)] = &[
    ('A', "account", true),
    ('a', "array", true),
    ('B', "extra-node-info", true),
    ('b', "begin", true),
    ('C', "constraint", true),
    ('c', "cpus-per-task", true),
    ('D', "chdir", true),
    ('d', "dependency", true),
    ('e', "error", true),
    ('F', "nodefile", true),
    ('G', "gpus", true),
    ('H', "hold", false),
    ('i', "input", true),
    ('J', "job-name", true),
    ('k', "no-kill", false),
    ('L', "licenses", true),
    ('M', "clusters", true),
    ('m', "distribution", true),
    ('N', "nodes", true),
    ('n', "ntasks", true),
    ('O', "overcommit", false),
    ('o', "output", true),
    ('p', "partition", true),
    ('q', "qos", true),
    ('Q', "quiet", false),
    ('S', "core-spec", true),
    ('s', "oversubscribe", false),
    ('t', "time", true),
    ('v', "verbose", false),
    ('W', "wait", false),
    ('w', "nodelist", true),
    ('x', "exclude", true),
];

/// Long options that are flags, or whose value is given with `=` only.
pub(super) const FLAGS: &[&str] = &[
    "contiguous",
    "exclusive",
    "hold",
    "ignore-pbs",
    "no-kill",
    "no-requeue",
    "no-upload",
    "oom-kill-step",
    "overcommit",
    "oversubscribe",
    "parsable",
    "propagate",
    "quiet",
    "reboot",
    "requeue",
    "resv-ports",
    "spread-job",
    "stepmgr",
    "test-only",
    "use-min-nodes",
    "verbose",
    "wait",
    "get-user-env",
    "nice",
    "share",
];

/// Long options with a value that no short one stands for. A line of a script may have others, for Slurm to judge.
const VALUES: &[&str] = &[
    "acctg-freq",
    "batch",
    "bb",
    "bbf",
    "cluster",
    "cluster-constraint",
    "comment",
    "container",
    "container-id",
    "cores-per-socket",
    "cpu-freq",
    "cpus-per-gpu",
    "deadline",
    "delay-boot",
    "export",
    "export-file",
    "extra",
    "gid",
    "gpu-bind",
    "gpu-freq",
    "gpus-per-node",
    "gpus-per-socket",
    "gpus-per-task",
    "gres",
    "gres-flags",
    "hint",
    "kill-on-invalid-dep",
    "mail-type",
    "mail-user",
    "mcs-label",
    "mem",
    "mem-bind",
    "mem-per-cpu",
    "mem-per-gpu",
    "mincpus",
    "network",
    "ntasks-per-core",
    "ntasks-per-gpu",
    "ntasks-per-node",
    "ntasks-per-socket",
    "ntasks-per-tres",
    "open-mode",
    "power",
    "prefer",
    "priority",
    "profile",
    "reservation",
    "segment",
    "signal",
    "sockets-per-node",
    "switches",
    "tasks-per-node",
    "thread-spec",
    "threads-per-core",
    "time-min",
    "tmp",
    "tres-bind",
    "tres-per-task",
    "uid",
    "wait-all-nodes",
    "wckey",
    "wrap",
];

/// Whether a long option takes the next word as its value.
pub(super) fn takes_value(name: &str) -> bool {
    VALUES.contains(&name) || SHORT.iter().any(|(_, long, takes)| *takes && *long == name)
}

/// The option that a name stands for, since sbatch accepts every unambiguous prefix. An unknown name stays as it is,
/// because a site's plugins add options. The error lists the candidates.
pub(super) fn full_name(typed: &str) -> Result<&str, String> {
    let all = SHORT.iter().map(|(_, long, _)| *long).chain(FLAGS.iter().chain(VALUES).copied());
    let mut candidates: Vec<&str> = all.filter(|name| name.starts_with(typed)).collect();
    candidates.sort_unstable();
    candidates.dedup();
    let name = match candidates[..] {
        [only] => only,
        [first, _, ..] if first != typed => {
            return Err(format!("--{typed} is ambiguous: it may mean --{}", candidates.join(", --")));
        }
        _ => typed,
    };
    Ok(if name == "tasks-per-node" { "ntasks-per-node" } else { name })
}

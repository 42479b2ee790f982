//! Tips for users who type a command or flag of Slurm, kubectl, Docker or SkyPilot: each names Starling's equivalent.

/// Words with spaces between them, and the answer to any of them.
pub type AdviceTable = &'static [(&'static str, &'static str)];

pub fn find(table: AdviceTable, typed: &str) -> Option<&'static str> {
    table.iter().find(|(words, _)| words.split(' ').any(|word| word == typed)).map(|(_, answer)| *answer)
}

#[rustfmt::skip]
pub const COMMANDS: AdviceTable = &[
    ("status ps queue ls list pods", "`starling jobs` lists jobs, and `starling cluster list` clusters"),
    ("describe inspect show", "`starling job show ID` describes a job"),
    ("stop kill down terminate abort", "`starling cancel ID` stops a job"),
    ("delete del rm remove", "`starling cancel ID` stops a job, and `starling job rm ID` deletes it"),
    ("launch start create", "use `starling submit FILE`, or `starling run -- CMD`"),
    ("hold", "use `starling job set ID --hold`"),
    ("edit patch update", "`starling job set` changes a job, and `starling resume` an ended one"),
    ("release", "use `starling job release ID`"),
    ("log tail attach", "`starling logs ID -f` follows a job's output"),
    ("info cluster-info gpus show-gpus", "`starling cluster list` shows the clusters and their GPUs"),
    ("cordon uncordon", "use `starling node cordon` and `starling node uncordon`"),
    ("pull images", "`starling image prefetch IMAGE` pulls an image to the clusters"),
    ("check", "`starling doctor` checks the peer and the mesh"),
    ("cost-report sreport", "`starling usage` shows GPU-hours and costs"),
    ("dashboard ui web", "`starling page` gives the address of the web UI"),
    ("version", "`starling --version` prints the version"),
    ("sbatch", "use `starling submit SCRIPT`, or `starling slurm sbatch`"),
    ("srun salloc", "use `starling run -f -- CMD`, or `starling shell` for a prompt"),
    ("squeue", "use `starling jobs`, or `starling slurm squeue`"),
    ("sacct", "use `starling jobs`, or `starling slurm sacct`"),
    ("scancel", "use `starling cancel ID`, or `starling slurm scancel`"),
    ("sinfo", "use `starling cluster list`, or `starling slurm sinfo`"),
    ("scontrol", "use `starling job show ID`, or `starling slurm scontrol`"),
];

/// Other tools' verbs after a noun. The answer lists verbs, of which the first that the noun has is meant.
pub const VERBS: AdviceTable = &[
    ("status ps get", "list show"),
    ("describe inspect info", "show"),
    ("delete del remove down", "rm"),
    ("create new add up deploy update edit", "add set apply put"),
];

/// Other tools' flags, by the commands to which they apply.
#[rustfmt::skip]
pub const FLAGS: &[(&[&str], AdviceTable)] = &[
    (&["run", "resume", "rerun", "shell"], &[
        ("--time -t --timeout --time-limit", "the time limit is --max-runtime, as in --max-runtime 2h"),
        ("--mem -m", "use --memory, as in --memory 16G"),
        ("--gres -G --gpus-per-node --accelerators", "use --gpus, as in --gpus 2 or --gpus H100:2"),
        ("--cpus-per-task --cpu", "use --cpus"),
        ("-N --num-nodes", "use --nodes"),
        ("-J --job-name", "use --name"),
        ("-c", "use --cpus for CPUs, or --cluster for a cluster"),
        ("-n --ntasks", "use --name for a name, or --nodes for several nodes"),
        ("-p", "use --partition for Slurm's, or `starling port-forward` for a port"),
        ("-A", "use --account"),
        ("--dependency", "use --after ID"),
        ("-d --detach --detach-run", "leave it out: without --follow or --wait, the command returns at once"),
        ("--rm", "leave it out: ended jobs expire by themselves"),
        ("-i --interactive --tty --pty", "`starling shell` starts a job with a prompt"),
        ("-v --volume --mount", "--workdir DIR uploads a folder, and --data NAME reads a dataset"),
    ]),
    (&["exec"], &[("-i -t --stdin --tty", "leave it out: `starling exec ID` opens a shell with a terminal")]),
    (&["logs"], &[("-n", "use --tail N")]),
    (&["jobs"], &[
        ("-a -A --all", "leave it out: ended jobs are listed too, up to --limit"),
        ("-u --me", "use --user NAME, or --mine"),
        ("-o", "use --wide, or --json"),
        ("-w --watch", "`starling top` shows the jobs live"),
    ]),
    (&["cancel"], &[("-a --all -u --me", "use --mine for all of your jobs, or --user NAME")]),
];

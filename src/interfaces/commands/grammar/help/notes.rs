//! What a command's help says below its flags.

/// Each command's words, and its note.
#[rustfmt::skip]
pub const NOTES: &[(&str, &str)] = &[
    ("run", "The current folder is also uploaded if --setup names a file in it. A job with `--data job:ID` \
        stays within that job's regions and compliance domains. `-e LOCAL_RANK=` unsets that variable. --wait \
        and --follow print the id on standard error at once, and --wait also prints `job ID` into a pipe, except \
        with --json."),
    ("resume", "Settings that you do not give stay as they were; the defaults of `run` do not apply. --env and --secret \
        add to the job's own, and every other flag replaces its setting. A job without a checkpoint starts with its \
        outputs in the working folder. For an array, it resumes the failed jobs."),
    ("rerun", "The flags change the job as they do for `resume`. The new job gets no checkpoint and no outputs. It \
        stands for the old job only if that has failed or was cancelled."),
    ("completions", "In bash, zsh and fish, it also completes the names of jobs and clusters, for which it waits \
        up to 3 s for a peer."),
    ("submit", "Several files are submitted in no particular order and cannot share a --key, and --wait then \
        waits only if all were accepted. A job file with `job_id` is safe to resubmit. Resubmit other files only \
        if they were refused or not sent."),
    ("jobs", "The run time is that of all attempts. A job that succeeded with an incomplete result is shown \
        as `incomplete`, and one that waits for its absent peer as `paused`."),
    ("logs", "For an array, it prints the logs of the first 100 jobs. On a terminal, only the escape \
        sequences for colours and progress bars take effect."),
    ("why", "On a terminal, `--wide` adds each cluster's details. \
        For an ended job, it says how it ended and what is missing from its result. It explains a \
        service if no job has that name."),
    ("wait", "It also waits for exports. It exits with 1 if a job failed or was cancelled, and with 7 if it \
        succeeded with an incomplete result."),
    ("get", "It verifies the data, and resumes an interrupted download. It exits with 7 if the result is \
        incomplete."),
    ("cancel", "Filters select the unfinished jobs that match all of them, among the given ids or else in \
        the whole mesh. On a terminal, it asks before filters alone cancel other people's jobs or a service's \
        replicas. --state and --cluster apply to each job of a started array. It carries on after a job that it \
        cannot cancel, and then exits with 7. Filters alone also exit with 7 if any peer did not answer, even if \
        every job that was found is cancelled."),
    ("watch", "In a pipe it prints one line per change. Its exit codes are those of `wait`."),
    ("move", "If the named cluster has not taken or queued the job after 60 s, it may run anywhere. Without a \
        cluster, it exits with 5 if no other one has room."),
    ("port-forward", "It listens on 127.0.0.1 until the job ends. --json prints one line for each port."),
    ("ssh-config", "`JOB.rankN.starling` reaches another node of the job."),
    ("image prefetch", "It exits with 7 if only some clusters failed."),
    ("slurm sbatch", "Options override the script's #SBATCH lines. At a Slurm site the script stays there, \
        unless `--clusters=all` or --upload lets it travel. It also takes --no-upload and `--tenant \
        NAME`."),
    ("slurm scancel", "It exits with 7 if a peer did not answer, or some jobs could not be cancelled."),
    ("slurm scontrol", "`requeue` works only inside a job."),
    ("slurm shims", "It replaces only files that are shims."),
    ("usage", "It exits with 7 if a cluster did not answer."),
    ("doctor", "It checks peers, links, ports, clocks, certificates, versions, settings, disks, identities, \
        backends, nodes, stored files, quotas, reservations, failing starts and records' majorities. It exits \
        with 5 if a check fails. With --run, it exits with 7 if a check that applies could not run."),
    ("up", "Either of --api and --api-tls replaces `api.listen`. It exits with 2 for a malformed join token, \
        4 if no peer answers at the join address, and 5 if a port is in use."),
    ("login", "It uses single sign-on unless you give --token. --fingerprint or --ca identifies the mesh."),
    ("logout", "The context keeps its peers and its root certificate."),
    ("apply", "It exits with 7 if only some changes were made."),
    ("export", "It prints no secrets or tokens. It exits with 7 if some objects could not be read."),
    ("job rm", "It carries on after a job that is unknown or refused. Filters leave out kept jobs, and --state leaves out an array that has jobs in other states."),
    ("job confirm-lost", "Without --yes, it only prints the risk."),
    ("data put", "It returns when the version is durable. Symbolic links that leave the folder give a \
        warning. With --in-place, the links of a Hugging Face cache are not followed by default."),
    ("data get", "It verifies the data, and resumes an interrupted download."),
    ("data prefetch", "It exits with 7 if only some clusters failed."),
    ("data pin", "It exits with 7 if only some clusters failed."),
    ("data wait", "It needs no peer. It exits with 3 if the dataset has no such file, and with 5 if the \
        stream has failed."),
    ("secret list", "It exits with 7 if some secrets could not be read."),
    ("secret set", "A terminal does not echo the value."),
    ("secret rm", "If services or unfinished jobs use it, it asks on a terminal, and warns in a script."),
    ("secret rotate-key", "It exits with 7 if some secrets could not be rewritten."),
    ("service list", "It exits with 7 if some services could not be read."),
    ("reservation add", "A refusal exits with 5, and gives the reason and the next possible time."),
    ("cluster rm", "It first drains a live peer and moves its records and files, and refuses if a record \
        would lose its majority. --force prints how many records lose theirs."),
    ("peer rm", "It first drains a live peer and moves its records and files, and refuses if a record would \
        lose its majority. --force prints how many records lose theirs."),
    ("peer token", "It prints the token on standard output, and the command that uses it on standard \
        error."),
    ("peer connect", "The peer stores the address."),
    ("tenant reclaim", "Without --yes, it only prints the risk."),
    ("token rm", "Every user may revoke their own tokens."),
    ("token renew", "Your saved context gets the new token."),
    ("audit list", "Status 499 means that the caller disconnected, and the change may have been made."),
    ("audit search", "It exits with 7 if a peer did not answer."),
    ("audit verify", "It exits with 5 if an entry is altered or missing."),
    ("mesh capacity", "A cluster's pool is its label `pool`."),
    ("mesh links", "Each row's cluster measures the path to each column's, and links over TCP are marked. \
        More than 32 peers are shown as a list of the known links."),
    ("mesh backup", "It lists what it left out, and exits with 7 if a failure caused any of that."),
    ("mesh restore", "It exits with 7 if anything is missing."),
    ("mesh recover", "Without --yes, it only lists the records and states the risk. The unfinished jobs among \
        them are held afterwards."),
    ("mesh support-bundle", "It holds settings, peers, links, checks, events, metrics and records' headers, \
        but no job's environment or command."),
];

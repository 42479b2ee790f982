//! The table of the grammar: every visible command, and the command of `command_line` that carries it out.

/// The commands that take no noun, or keep their own verbs, by their heading in `starling --help`.
pub const COMMANDS: &[(&str, &[&str])] = &[
    (
        "Everyday commands",
        &["run", "submit", "jobs", "logs", "why", "wait", "get", "cancel", "resume", "exec"],
    ),
    (
        "More for jobs",
        &["rerun", "watch", "move", "shell", "port-forward", "ssh", "ssh-config", "image", "slurm"],
    ),
    ("Monitoring", &["top", "page", "usage", "events", "plan", "doctor"]),
    (
        "Setting up",
        &["up", "agent", "login", "logout", "whoami", "apply", "export", "config", "completions", "man"],
    ),
    ("Trying it out", &["demo", "replay", "chaos"]),
];

/// One verb of a noun.
pub struct Verb {
    pub name: &'static str,
    /// The words of the command that carries it out, unless they are the noun and the verb themselves.
    pub source: Option<&'static str>,
    /// If it is only one use of that command: the ids of the arguments that it takes, and its description.
    /// `<id>` is a required positional argument, and `id!` a required flag.
    pub part: Option<(&'static str, &'static str)>,
    /// The flag or last argument that selects that use.
    pub selector: Option<&'static str>,
}

const fn own(name: &'static str) -> Verb {
    Verb { name, source: None, part: None, selector: None }
}

const fn from(name: &'static str, source: &'static str) -> Verb {
    Verb { source: Some(source), ..own(name) }
}

impl Verb {
    const fn only(self, arguments: &'static str, about: &'static str) -> Self {
        Self { part: Some((arguments, about)), ..self }
    }

    const fn with(self, selector: &'static str) -> Self {
        Self { selector: Some(selector), ..self }
    }
}

/// Each noun with its description and its verbs.
#[rustfmt::skip]
pub const NOUNS: &[(&str, &str, &[Verb])] = &[
    ("job", "Jobs, running or ended", &[
        from("list", "jobs"),
        from("show", "job").only("<id>", "Show a job with its attempts, what it uses, and its stored files"),
        own("set"), own("rm"), own("keep"),
        from("release", "job").with("release")
            .only("<id>", "Release a job that was submitted on hold, or held after repeated losses or stops"),
        from("trace", "trace"),
        from("confirm-lost", "job").with("confirm-lost")
            .only("<id> epoch yes", "Confirm that an unreachable attempt has stopped, so that the job can run again"),
    ]),
    ("checkpoint", "Jobs' saved progress", &[
        from("list", "lookup checkpoints"), from("show", "lookup checkpoint"),
        from("rm", "checkpoint reject"), own("commit"),
    ]),
    ("data", "Datasets", &[
        own("list"), own("show"), own("rm"), own("put"), own("get"), own("prefetch"), own("pin"), own("unpin"), own("wait"),
    ]),
    ("secret", "Credentials for jobs", &[
        own("list"), from("show", "lookup secret"), own("rm"), own("set"), own("rotate-key"),
    ]),
    ("service", "Inference services", &[
        own("list"), from("show", "service status"), from("rm", "service delete"),
        own("apply"), own("logs"), own("restart"), own("rollback"),
    ]),
    ("key", "Keys to call services", &[
        from("list", "lookup keys"), from("show", "lookup key"),
        from("rm", "service key").only("<name> <revoke>", "Revoke a key, for all of its services"),
        from("add", "service key").only("<name> called also per_minute", "Print a new key for a service's callers"),
    ]),
    ("reservation", "GPUs booked in advance", &[
        from("list", "reservations").only("all tenant", "List the reservations and their use"),
        from("show", "reservations").only("<id>", "Show a reservation"),
        from("rm", "unreserve"), from("add", "reserve"),
    ]),
    ("cluster", "Where jobs run", &[
        from("list", "clusters").only("", "List the clusters with their free capacity"),
        from("show", "clusters").only("<name> report", "Show a cluster in detail"),
        from("rm", "member remove"), from("drain", "drain"), from("undrain", "undrain"),
    ]),
    ("node", "Clusters' machines", &[
        own("list"), from("show", "lookup node"), own("rm"), own("token"), own("cordon"), own("uncordon"),
    ]),
    ("peer", "Starling's own servers", &[
        from("list", "member list"), from("show", "lookup peer"), from("rm", "member remove"),
        from("token", "token create"), from("connect", "join"), from("rotate-token", "token rotate"),
    ]),
    ("tenant", "Teams and their quotas", &[
        own("list"), own("show"), from("rm", "tenant remove"), own("set"), own("reclaim"),
    ]),
    ("user", "People and their roles", &[own("list"), own("show"), own("rm"), own("add"), own("set"), own("invite")]),
    ("token", "Users' API tokens", &[
        from("list", "user tokens"), from("show", "lookup token"),
        from("rm", "user revoke"), from("add", "user token"), from("renew", "user renew"),
    ]),
    ("context", "Your saved logins", &[own("list"), from("show", "lookup context"), own("rm"), own("use")]),
    ("incident", "What has gone wrong", &[
        from("list", "incidents").only("past", "List the open incidents"),
        from("show", "incidents").only("<id>", "Show an incident and the jobs that it affects"),
    ]),
    ("silence", "Muted alerts", &[
        from("list", "silence").only("", "List the silences"), from("show", "lookup silence"),
        from("rm", "silence").with("--end").only("<what>", "End a silence"),
        from("add", "silence").only("<what> span!", "Mute the alerts for an incident or a kind, in the whole mesh"),
    ]),
    ("audit", "Who changed what", &[
        from("list", "audit").only("limit", "List the newest entries of this peer's audit log"),
        from("search", "audit").with("search")
            .only("user tenant action object since until before limit all csv", "Search the audit logs of every peer"),
        from("verify", "audit").with("verify").only("files", "Check this peer's audit log for altered or missing entries"),
    ]),
    ("storage", "The peers' disks", &[
        from("show", "storage").only("", "Show what takes the space on the peers' disks, and which files lack copies"),
        own("verify"),
        own("clean"),
    ]),
    ("sso", "Single sign-on", &[own("show"), own("rm"), own("set"), own("suspend"), own("resume"), own("release")]),
    ("trust", "The root certificate", &[own("show"), own("rotate"), own("accept")]),
    ("mesh", "All clusters together", &[
        from("capacity", "view"), from("links", "links"), from("transfers", "transfers"), from("backup", "backup"),
        from("restore", "restore"), from("recover", "recover"), from("support-bundle", "support-bundle"),
    ]),
];

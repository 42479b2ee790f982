//! The table of everyday goals. It gives the tip for a wrong guess, and generates docs/recipes.md.

/// Something that users set out to do.
pub struct Goal {
    /// The goal, as the words after "to".
    pub title: &'static str,
    /// The lines for a shell that reach it.
    pub recipe: &'static [&'static str],
    /// Whole sentences that follow the recipe, if it needs any.
    pub note: &'static str,
    /// The words that users try, after the command or noun that they follow. The empty command stands for `starling`
    /// itself, for `job` and for `jobs`, and `run` for each command that submits a job.
    pub guesses: &'static [(&'static str, &'static str)],
}

impl Goal {
    /// The goal that a word after this command was probably meant for.
    pub fn guessed(command: &str, typed: &str) -> Option<&'static Self> {
        let group = match command {
            "submit" | "resume" | "rerun" | "shell" => "run",
            "job" | "jobs" => "",
            other => other,
        };
        let after = |command: &str| {
            let has =
                |(of, words): &(&str, &str)| *of == command && words.split(' ').any(|word| word == typed);
            GOALS.iter().flat_map(|(_, goals)| *goals).find(|goal| goal.guesses.iter().any(has))
        };
        after(command).or_else(|| after(group))
    }

    /// The text of the tip, whose further lines are indented below the parser's "tip:".
    pub fn tip(&self) -> String {
        let mut tip = format!("to {}:", self.title);
        for line in self.recipe {
            tip += &format!("\n         {line}");
        }
        for sentence in self.note.split_inclusive(". ") {
            tip += &format!("\n       {}", sentence.trim_end());
        }
        tip
    }
}

/// The goals under their headings.
#[rustfmt::skip]
pub const GOALS: &[(&str, &[Goal])] = &[
    ("Run", &[
        Goal {
            title: "install packages before a job starts",
            recipe: &["starling run --setup 'pip install -r requirements.txt' -- python train.py"],
            note: "With `--image`, the job runs in a container.",
            guesses: &[("", "pip env"), ("run", "--pip --pip-install --requirements -r --install --packages --conda --conda-env --venv --with")],
        },
        Goal {
            title: "send code with a job",
            recipe: &["starling run --workdir ./project -- python train.py"],
            note: "The current folder is uploaded by itself if the command names a file in it.",
            guesses: &[("", "sync"), ("run", "--upload --code --dir --cwd -w --sync --files --file --include --copy --git --repo")],
        },
        Goal {
            title: "leave files out of the upload",
            recipe: &["echo 'runs/' >> .starlingignore"],
            note: "It has the syntax of `.gitignore`, which counts too.",
            guesses: &[("run", "--exclude --ignore")],
        },
        Goal {
            title: "use a job's id in a script",
            recipe: &["ID=$(starling run --json -- python train.py | jq -r .id)"],
            note: "A job's `--name` works wherever its id does.",
            guesses: &[("run", "-q --quiet --parsable --id --id-only --print-id")],
        },
        Goal {
            title: "run a notebook",
            recipe: &[
                "starling run --name notebook --gpus 1 --max-runtime 8h -- jupyter lab --no-browser --port 8888",
                "starling logs notebook    # has the link with Jupyter's token",
                "starling port-forward notebook 8888",
            ],
            note: "After `starling cancel notebook`, `starling get notebook` fetches what you saved.",
            guesses: &[("", "notebook jupyter lab"), ("run", "--jupyter --notebook")],
        },
        Goal {
            title: "run a job later, or every night",
            recipe: &[
                "starling run --start-after 22:00 -- python evaluate.py",
                "0 2 * * * cd ~/project && starling run --key nightly-$(date +\\%F) -- python evaluate.py",
            ],
            note: "The second line is for `crontab -e`. Its key lets several machines have that line and start one job.",
            guesses: &[("", "cron schedule at"), ("run", "--cron --schedule --every --nightly --daily --repeat --at --begin --delay --start --start-at")],
        },
        Goal {
            title: "get a message when a job ends",
            recipe: &["starling run --notify end -- python train.py"],
            note: "The mesh's administrator chooses how it reaches you.",
            guesses: &[("", "notify"), ("run", "--email --mail --mail-type --mail-user --slack --webhook")],
        },
        Goal {
            title: "keep a long run going through failures and time limits",
            recipe: &["starling run --checkpoint ./results --max-runtime 12h --on-time-limit continue --retries 2 -- python train.py"],
            note: "The script must continue from what it finds in that folder.",
            guesses: &[("run", "--requeue --restart --auto-resume --resume --spot --preemptible --use-spot")],
        },
        Goal {
            title: "let a long run pass from site to site",
            recipe: &["starling run --checkpoint ./results --max-runtime 7d --keep-queuing=2h -- python train.py"],
            note: "It waits for its next allocation while it runs, and accepts any of at least two hours.",
            guesses: &[("run", "--keep-queueing --time-min --chain --migrate")],
        },
        Goal {
            title: "give a job a password or a token",
            recipe: &["starling secret set HF_TOKEN", "starling run --secret HF_TOKEN -- python train.py"],
            note: "",
            guesses: &[("secret", "put")],
        },
    ]),
    ("Experiment", &[
        Goal {
            title: "sweep over parameters, and pick the best",
            recipe: &[
                "starling run --name lr --sweep lr=1e-4,1e-3 --sweep seed=1..3 -- python train.py --lr {lr} --seed {seed}",
                "starling jobs --array lr --sort loss",
            ],
            note: "The script reports a metric by printing `starling-metrics: loss=0.5`.",
            guesses: &[("", "sweep sweeps grid tune best trials leaderboard"), ("jobs", "--best --top --sweep --metric --sort-by --order-by"), ("run", "--grid --param --params --matrix --hparams")],
        },
        Goal {
            title: "compare runs, or see their curves",
            recipe: &["starling page"],
            note: "Select the jobs in the web UI's list, and compare them. `starling job show ID` has one job's last metrics.",
            guesses: &[("", "diff compare plot curves chart metrics history")],
        },
        Goal {
            title: "watch TensorBoard, or reach another port of a job",
            recipe: &["starling port-forward train 6006"],
            note: "The job must run the server itself.",
            guesses: &[("", "tensorboard forward tunnel proxy expose"), ("run", "--tensorboard --port --ports --publish --expose")],
        },
        Goal {
            title: "pass files to the next step",
            recipe: &["starling run --mount data=job:prepare -- python train.py data"],
            note: "The job waits for `prepare`, and finds its outputs in the folder `data`. `--after` only waits.",
            guesses: &[("", "pipeline chain dag workflow"), ("run", "--input --inputs --from --from-job --needs --depends-on --depends --requires")],
        },
        Goal {
            title: "evaluate a checkpoint of a job that still runs",
            recipe: &["starling run --mount model=job:train@latest -- python evaluate.py model"],
            note: "`starling checkpoint list train` names the older ones.",
            guesses: &[("", "eval evaluate"), ("run", "--from-checkpoint --init-from --weights --model")],
        },
        Goal {
            title: "branch a run from its checkpoint",
            recipe: &["starling resume train --fork --name lower-lr -- python train.py --lr 1e-5"],
            note: "The original runs on. Write `train@1.3` for an older checkpoint.",
            guesses: &[("", "fork branch"), ("checkpoint", "fork restore resume"), ("resume", "--branch --from-checkpoint --from")],
        },
        Goal {
            title: "run a job again",
            recipe: &["starling rerun train                # afresh, with the same code and inputs", "starling resume train --workdir .   # from its checkpoint, with fixed code"],
            note: "Both take the flags of `run`.",
            guesses: &[("", "restart retry requeue resubmit clone again continue")],
        },
        Goal {
            title: "serve a job's model",
            recipe: &["starling service apply chat.yaml --wait"],
            note: "That is a job file with a `service` key, and `data: [job:train]` gives it the job's outputs.",
            guesses: &[("", "serve deploy rollout scale"), ("run", "--serve --service --replicas")],
        },
    ]),
    ("Follow a job", &[
        Goal {
            title: "find out why a job is slow",
            recipe: &["starling job show train            # its use of GPUs, CPUs and memory", "starling exec train -- nvidia-smi"],
            note: "`starling top` shows the whole mesh.",
            guesses: &[("", "stats profile perf util utilization utilisation nvidia-smi monitor")],
        },
        Goal {
            title: "find out when a job will start, or why it failed",
            recipe: &["starling why train", "starling logs train --tail 50"],
            note: "",
            guesses: &[("", "eta when explain debug diagnose errors why-failed")],
        },
        Goal {
            title: "see a job's time left, or give it more",
            recipe: &["starling job show train", "starling job set train --max-runtime 12h"],
            note: "",
            guesses: &[("", "extend time time-left timeleft deadline"), ("job", "--time-limit --timeout --extend")],
        },
        Goal {
            title: "let a job start sooner",
            recipe: &["starling job set train --priority high"],
            note: "`starling whoami` gives the highest priority that you may use.",
            guesses: &[("", "priority prioritize prioritise bump boost nice renice")],
        },
        Goal {
            title: "stop a job for now, and continue it later",
            recipe: &["starling cancel train", "starling resume train"],
            note: "It continues from its checkpoint, or else with its outputs in its folder.",
            guesses: &[("", "pause suspend unpause")],
        },
        Goal {
            title: "search a job's log",
            recipe: &["starling logs train | grep -i error"],
            note: "",
            guesses: &[("", "grep"), ("logs", "--grep --search --filter --errors --level")],
        },
        Goal {
            title: "find an earlier job",
            recipe: &["starling jobs --mine --since 7d --state failed", "starling jobs --name train"],
            note: "Jobs have no tags or notes, and keep their names, so give related ones the same `--name`.",
            guesses: &[("", "search find last recent tag label rename annotate note comment"), ("jobs", "--failed --running --status --search --filter --tag --label --last --today"), ("run", "--tag --tags --label --labels --project --group --note --comment --description"), ("job", "--name --tag --label --note")],
        },
        Goal {
            title: "export a list of jobs",
            recipe: &["starling jobs --json | jq -r '.jobs[] | [.id, .name, .state] | @csv'"],
            note: "",
            guesses: &[("jobs", "--csv --format --export --output")],
        },
        Goal {
            title: "see which GPUs are free",
            recipe: &["starling cluster list"],
            note: "`starling run --dry-run` says where a job could start, and at what cost.",
            guesses: &[("", "free available avail capacity resources gpu estimate price prices"), ("run", "--estimate --check")],
        },
    ]),
    ("Files and cost", &[
        Goal {
            title: "fetch a job's files",
            recipe: &["starling get train ./out", "starling get train --path results/log.txt   # also while it runs", "starling get train --checkpoint"],
            note: "",
            guesses: &[("", "cp download fetch outputs output results artifacts files cat"), ("get", "--file --only --include --list -o --output --to --dest --out"), ("checkpoint", "download pull")],
        },
        Goal {
            title: "find the code that a job ran",
            recipe: &["starling job show train    # names its Git commit"],
            note: "The command line cannot download it. `starling rerun train` runs it again, and the web UI compares two jobs' code.",
            guesses: &[("", "code source"), ("get", "--code --source")],
        },
        Goal {
            title: "upload a dataset, and read it in a job",
            recipe: &["starling data put corpus ./corpus", "starling run --mount data=corpus -- python train.py data"],
            note: "",
            guesses: &[("", "upload push dataset datasets"), ("data", "upload push import register"), ("run", "--dataset -v --volume")],
        },
        Goal {
            title: "keep a result from expiring",
            recipe: &["starling job keep train"],
            note: "",
            guesses: &[("", "keep pin save archive protect star"), ("checkpoint", "keep pin"), ("run", "--keep --ttl")],
        },
        Goal {
            title: "free disk space",
            recipe: &["starling storage show", "starling job rm --state failed,cancelled --until 7d --dry-run"],
            note: "Without `--dry-run`, that deletes your jobs of those states that are older than a week.",
            guesses: &[("", "gc prune clean cleanup purge du df disk size"), ("storage", "gc prune du df usage"), ("job", "--older-than --failed --all")],
        },
        Goal {
            title: "see what you have spent",
            recipe: &["starling usage --since 30d --by user", "starling job show train    # one job's cost"],
            note: "",
            guesses: &[("", "cost costs spend spending bill billing"), ("usage", "--mine --me --user --job --month"), ("jobs", "--cost")],
        },
        Goal {
            title: "see your team's quota",
            recipe: &["starling tenant list", "starling tenant show vision"],
            note: "`starling whoami` names your tenants.",
            guesses: &[("", "quota quotas limits budget team teams")],
        },
        Goal {
            title: "share a result with another team",
            recipe: &["starling get train ./model", "starling data put model ./model --tenant speech"],
            note: "You must belong to both tenants. The members of a job's own tenant can read it already.",
            guesses: &[("", "share publish grant"), ("data", "share publish"), ("run", "--share --public")],
        },
        Goal {
            title: "uninstall Starling",
            recipe: &["starling logout", "pip uninstall starling-mesh    # or apt remove starling, or delete the program"],
            note: "For a peer, first run `starling peer rm NAME` at one that stays. Then stop it, and delete its state folder.",
            guesses: &[("", "uninstall")],
        },
    ]),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn goals() -> impl Iterator<Item = &'static Goal> {
        GOALS.iter().flat_map(|(_, goals)| *goals)
    }

    #[test]
    fn every_guess_gets_the_tip_of_its_goal() {
        let mut wrong = Vec::new();
        for goal in goals() {
            for (command, words) in goal.guesses {
                for word in words.split(' ') {
                    let verb =
                        if *command == "job" && word.starts_with('-') { "job keep x" } else { command };
                    let line = format!("starling {verb} {word} x");
                    let answer = crate::parse(line.split_whitespace()).err().map(|error| error.to_string());
                    if !answer.as_ref().is_some_and(|answer| answer.contains(goal.title)) {
                        wrong.push(format!("{line}: {answer:?}"));
                    }
                }
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    #[test]
    fn every_recipe_is_a_valid_command() {
        for line in goals().flat_map(|goal| goal.recipe).filter(|line| line.starts_with("starling ")) {
            let command = line.split(['#', '|']).next().expect("a command");
            let parts = command.split('\'').enumerate();
            let words =
                parts.flat_map(
                    |(n, part)| if n % 2 == 0 { part.split_whitespace().collect() } else { vec![part] },
                );
            crate::check_spelling(words).expect(line);
        }
    }

    #[test]
    fn the_reference_of_recipes_is_up_to_date() {
        let mut page = "# Recipes\n\n<!-- Generated: STARLING_WRITE_REFERENCE=1 cargo test -p starling-commands reference -->\n\n\
            The command line prints these recipes too, when you guess a command or a flag that does not exist.\n"
            .to_owned();
        for (heading, goals) in GOALS {
            page += &format!("\n## {heading}\n");
            for Goal { title, recipe, note, .. } in *goals {
                let title = title[..1].to_uppercase() + &title[1..];
                page += &format!("\n### {title}\n\n```sh\n{}\n```\n", recipe.join("\n"));
                if !note.is_empty() {
                    page += &format!("\n{note}\n");
                }
            }
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/recipes.md");
        if std::env::var_os("STARLING_WRITE_REFERENCE").is_some() {
            std::fs::write(path, &page).expect("the page is writable");
        }
        let written = std::fs::read_to_string(path).expect("the page");
        assert!(written == page, "recipes.md differs from the table: set STARLING_WRITE_REFERENCE=1");
    }
}

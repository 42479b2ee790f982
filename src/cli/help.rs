//! Builds the grouped `--help` with its examples, and derives shell completions and man pages from it.

use std::path::Path;

use clap::builder::styling::Styles;
use serde_json::json;

use super::output::count;
use super::{CommandResult, Failure, Reply, command_line};

/// A command's name and its examples. A subcommand shows those of its parent's examples that call it.
type Entry = (&'static str, &'static [&'static str]);

/// Every visible command under its heading, in the order of `starling --help`.
#[rustfmt::skip]
const GROUPS: &[(&str, &[Entry])] = &[
    ("Jobs", &[
        ("run", &[
            "starling run --gpus 1 --follow -- python train.py",
            "starling run --gpus 2 --checkpoint ./results -- python train.py",
            "starling run --data job:train -- python evaluate.py",
            "starling run --cluster berlin --array 0-9 -e LR=0.01 -- ./sweep.sh",
        ]),
        ("submit", &["starling submit job.yaml", "starling submit train.sbatch --env EPOCHS=3 --wait"]),
        ("resume", &["starling resume train", "starling resume k3vq7m2a --workdir . --max-runtime 12h"]),
        ("jobs", &["starling jobs --state running", "starling jobs --tenant vision --since 2h"]),
        ("job", &["starling job train", "starling job k3vq7m2a release", "starling job keep train", "starling job rm k3vq7m2a p5xw2d7c"]),
        ("why", &["starling why train"]),
        ("wait", &["starling wait train evaluate --timeout 2h"]),
        ("watch", &["starling watch train"]),
        ("cancel", &["starling cancel k3vq7m2a train", "starling cancel --tenant vision --state pending"]),
        ("move", &["starling move train paris"]),
        ("trace", &["starling trace train --events"]),
        ("service", &[
            "starling service apply chat.yaml --wait",
            "starling service list",
            "starling service status chat",
            "starling service key chat --name web",
            "starling service logs chat --follow",
            "starling service restart chat --wait",
            "starling service rollback chat",
            "starling service delete chat",
        ]),
        ("slurm", &[
            "starling slurm sbatch --gres=gpu:2 train.sbatch",
            "starling slurm squeue --me --state RUNNING",
            "starling slurm sinfo -p berlin",
            "starling slurm scancel --me --state PENDING",
            "starling slurm sacct -S now-2days --state FAILED",
            "starling slurm scontrol show job train",
            "starling slurm srun --ntasks=2 python train.py",
            "starling slurm shims ~/slurm-shims",
        ]),
    ]),
    ("Inside a job", &[
        ("shell", &["starling shell --gpus 1", "starling shell --gpus 1 --max-runtime 2h -- ipython"]),
        ("exec", &["starling exec train -- nvidia-smi", "starling exec train --rank 1"]),
        ("port-forward", &["starling port-forward train 6006", "starling port-forward train 18888:8888"]),
        ("ssh-config", &["starling ssh-config"]),
        ("ssh", &["starling ssh train", "starling ssh --stdio train.starling"]),
    ]),
    ("Data", &[
        ("logs", &["starling logs train --follow", "starling logs k3vq7m2a --tail 50 --stream stderr"]),
        ("checkpoint", &["starling checkpoint commit --wait", "starling checkpoint commit step-2000", "starling checkpoint reject train 2.14"]),
        ("image", &["starling image prefetch registry.example.com/team/train:1.2 berlin oslo"]),
        ("secret", &[
            "starling secret set HF_TOKEN --tenant vision",
            "starling secret list",
            "starling secret rm HF_TOKEN --tenant vision",
            "starling secret rotate-key",
        ]),
        ("get", &["starling get train ./out", "starling get train --path results/runs", "starling get train --from-checkpoint 2.14"]),
        ("data", &[
            "starling data put corpus ./corpus",
            "starling data put patients s3://clinic/scans --region eu --compliance gdpr",
            "starling data put archive /mnt/sets/archive --in-place",
            "starling data list",
            "starling data show corpus",
            "starling data get corpus@2 ./old",
            "starling data prefetch corpus berlin paris",
            "starling data pin corpus@3 oslo",
            "starling data unpin corpus oslo",
            "starling data rm corpus@1",
            "starling data wait shard-0001.tar --timeout 10m",
        ]),
    ]),
    ("Clusters", &[
        ("clusters", &["starling clusters", "starling clusters berlin"]),
        ("top", &["starling top", "starling top --view jobs --once"]),
        ("page", &["starling page"]),
        ("view", &["starling view"]),
        ("plan", &["starling plan --weeks 8", "starling plan sacct.txt --capacity A100=256 --time-zone UTC"]),
        ("links", &["starling links"]),
        ("storage", &["starling storage", "starling storage verify"]),
        ("transfers", &["starling transfers", "starling transfers --json"]),
        ("events", &["starling events --kind job.", "starling events --job train --past"]),
        ("usage", &[
            "starling usage --since 30d --by tenant",
            "starling usage --since 2026-06-01 --until 2026-07-01 --by tenant,model --csv",
            "starling usage --since 7d --step 1d",
        ]),
        ("reserve", &["starling reserve --tenant vision --gpus 8 --gpu H100 --for 4h"]),
        ("reservations", &["starling reservations --all"]),
        ("unreserve", &["starling unreserve p5xw2d7c"]),
    ]),
    ("Signing in", &[
        ("login", &[
            "starling login berlin.example.org paris.example.org",
            "starling login berlin.example.org --ca ca.pem --token -",
        ]),
        ("logout", &["starling logout"]),
        ("whoami", &["starling whoami"]),
        ("context", &["starling context list", "starling context use berlin", "starling context rm berlin"]),
    ]),
    ("Administration", &[
        ("up", &[
            "starling up --virtual-gpus H100:8",
            "starling up --name paris --listen 0.0.0.0:7420 --join TOKEN@berlin.example.org:7420",
        ]),
        ("agent", &["starling agent --join TOKEN@head.example.org:7422", "starling agent --leave"]),
        ("user", &[
            "starling user add ada --role member --tenant vision",
            "starling user invite ada --tenant vision",
            "starling user set ada --tenant vision --tenant speech --priority-max 70",
            "starling user list",
            "starling user show ada",
            "starling user token ada --ttl 30d",
            "starling user tokens ada",
            "starling user renew",
            "starling user revoke ada 9f86d081884c7d65",
            "starling user revoke ada --all",
            "starling user rm ada",
        ]),
        ("token", &["starling token create --ttl 30m", "starling token create --no-admit", "starling token rotate"]),
        ("sso", &[
            "starling sso set --issuer https://id.example.org --client-id starling --group ml=member:vision --group ops=admin",
            "starling sso show",
            "starling sso suspend ada@example.org",
            "starling sso resume ada@example.org",
            "starling sso release ada@example.org",
            "starling sso rm",
        ]),
        ("join", &["starling join 10.0.0.1:7420"]),
        ("member", &["starling member list", "starling member remove oslo"]),
        ("trust", &[
            "starling trust show",
            "starling trust rotate --holders berlin,paris",
            "starling trust accept FINGERPRINT",
        ]),
        ("recover", &["starling recover", "starling recover --yes"]),
        ("node", &[
            "starling node list",
            "starling node cordon oslo/gpu-17 --reason fans",
            "starling node uncordon oslo/gpu-17",
            "starling node token",
            "starling node rm oslo/gpu-17",
        ]),
        ("drain", &["starling drain oslo"]),
        ("undrain", &["starling undrain oslo"]),
        ("tenant", &[
            "starling tenant set vision --gpus 64 --guaranteed 16",
            "starling tenant list",
            "starling tenant show vision",
            "starling tenant remove vision",
            "starling tenant reclaim vision oslo --yes",
        ]),
        ("apply", &["starling apply -f mesh/ --dry-run", "starling apply -f mesh/"]),
        ("export", &["starling export > mesh.yaml", "starling export --kind Tenant,User"]),
        ("backup", &["starling backup /mnt/backups/mesh --key-file backup.key", "starling backup s3://backups/mesh --key-file backup.key"]),
        ("restore", &["starling restore /mnt/backups/mesh --key-file backup.key", "starling restore s3://backups/mesh --key-file backup.key --number 41"]),
        ("peer", &["starling peer"]),
        ("doctor", &["starling doctor"]),
        ("incidents", &["starling incidents --past"]),
        ("silence", &["starling silence link --for 2h"]),
        ("audit", &["starling audit --limit 20", "starling audit search --user ada --since 7d", "starling audit search --tenant vision --all --csv", "starling audit verify"]),
        ("support-bundle", &["starling support-bundle --out support.tar.zst"]),
        ("config", &["starling config check starling.toml"]),
        ("completions", &["starling completions bash > ~/.local/share/bash-completion/completions/starling"]),
        ("man", &["starling man ~/.local/share/man/man1"]),
    ]),
    ("Trying it out", &[
        ("demo", &["starling demo", "starling demo --clusters 5 --keep"]),
        ("replay", &["starling replay trace.csv --speed 1000 --limit 200"]),
        ("chaos", &["starling chaos --minutes 2 --report chaos.html"]),
    ]),
];

const INTRODUCTION: &[&str] = &["starling demo", "starling up", "starling run --follow -- echo hello"];

/// The command line with its groups and examples.
pub fn command() -> clap::Command {
    let root = command_line();
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    // clap cannot group subcommands, so the template lists them itself.
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, entries) in GROUPS {
        template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for (name, _) in *entries {
            let about = root.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template.push_str(&format!("  {literal}{name:<14}{literal:#}  {about}\n"));
        }
    }
    template.push_str(&format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}"));
    let more = "Run `starling COMMAND --help` for the options and examples of a command.";
    with_examples(root.help_template(template).after_help(more), INTRODUCTION).mut_subcommands(|command| {
        let mut entries = GROUPS.iter().flat_map(|(_, entries)| *entries);
        let Some((_, examples)) = entries.find(|(name, _)| *name == command.get_name()) else {
            return command;
        };
        with_examples(command, examples).mut_subcommands(|inner| {
            let calls_it = |line: &&str| line.split(' ').nth(2) == Some(inner.get_name());
            let own: Vec<&str> = examples.iter().copied().filter(calls_it).collect();
            with_examples(inner, &own)
        })
    })
}

fn with_examples(command: clap::Command, examples: &[&str]) -> clap::Command {
    let header = *Styles::default().get_header();
    let before = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    let lines: String = examples.iter().map(|line| format!("\n  {line}")).collect();
    command.after_help(format!("{before}{header}Examples:{header:#}{lines}"))
}

/// `starling completions SHELL`
pub fn completions(shell: clap_complete::Shell) -> Reply {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command_line(), "starling", &mut script);
    let script = String::from_utf8_lossy(&script).into_owned();
    Reply::new(&json!({ "shell": shell.to_string(), "script": script }), script)
}

/// `starling man DIR`
pub fn write_man_pages(dir: &Path) -> CommandResult {
    let mut root = command().disable_help_subcommand(true);
    root.build();
    let mut files = Vec::new();
    std::fs::create_dir_all(dir).and_then(|()| write_pages(&root, dir, &mut files)).map_err(|error| {
        let message = format!("cannot write the man pages to {}: {error}", dir.display());
        Failure::usage(message, "name a folder that you can write to")
    })?;
    let text = format!("wrote {} to {}\n", count(files.len(), "man page"), dir.display());
    Ok(Reply::new(&json!({ "files": files }), text))
}

fn write_pages(command: &clap::Command, dir: &Path, files: &mut Vec<String>) -> std::io::Result<()> {
    // roff joins adjacent lines, so each example becomes a paragraph.
    let extra =
        command.get_after_help().map(ToString::to_string).unwrap_or_default().replace("\n  ", "\n\n  ");
    let page = clap_mangen::Man::new(command.clone().after_help(extra));
    files.push(page.generate_to(dir)?.display().to_string());
    command
        .get_subcommands()
        .filter(|inner| !inner.is_hide_set())
        .try_for_each(|inner| write_pages(inner, dir, files))
}

#[cfg(test)]
mod tests {
    use clap_complete::Shell;

    use super::*;

    fn visible(command: &clap::Command) -> impl Iterator<Item = &clap::Command> {
        command.get_subcommands().filter(|inner| !inner.is_hide_set())
    }

    #[test]
    fn every_command_is_in_one_group() {
        let root = command_line();
        let mut defined: Vec<&str> = visible(&root).map(clap::Command::get_name).collect();
        let mut listed: Vec<&str> =
            GROUPS.iter().flat_map(|(_, entries)| *entries).map(|entry| entry.0).collect();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined, "add the command to GROUPS");
        assert!(GROUPS.iter().all(|(_, entries)| !entries.is_empty()));
        let help = command().render_help().to_string();
        for part in ["\nJobs:\n  run ", "\nTrying it out:\n  demo ", "--peer", "--help"] {
            assert!(help.contains(part), "{part}:\n{help}");
        }
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        fn check(command: &clap::Command, path: &str) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let examples: Vec<&str> = help.lines().filter_map(|line| line.strip_prefix("  ")).collect();
            assert!(!examples.is_empty(), "add an example of `{path}` to GROUPS");
            for example in examples {
                assert!(example.starts_with(path), "`{example}` is not an example of `{path}`");
                let words = example.split(' ').take_while(|word| *word != ">");
                crate::parse(words).unwrap_or_else(|error| panic!("{example}: {error}"));
            }
            visible(command).for_each(|inner| check(inner, &format!("{path} {}", inner.get_name())));
        }
        check(&command(), "starling");
    }

    #[test]
    fn completions_and_man_pages_cover_nested_commands() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = completions(shell).text;
            assert!(script.contains("squeue") && script.contains("checkpoint-every"), "{shell}");
        }
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path().join("man1");
        write_man_pages(&dir).expect("written");
        let page = |name: &str| std::fs::read_to_string(dir.join(name)).expect(name);
        assert!(page("starling.1").contains("starling\\-jobs(1)"));
        assert!(page("starling-resume.1").contains("Continue an ended job"));
        assert!(page("starling-run.1").contains("Submit a command"));
        assert!(page("starling-tenant-set.1").contains("starling tenant set vision"));
        assert!(!page("starling-run.1").contains('\x1b') && !dir.join("starling-guard.1").exists());
        assert!(write_man_pages(&dir.join("starling.1")).is_err());
    }
}

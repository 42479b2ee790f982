//! Carries out a parsed command that needs a peer: connects, replaces job names by ids, and calls the command's module.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use starling_client::client::{Client, ClientFailure};
use starling_client::expected::{NO_CA_KEY, WRONG_PEER};
use starling_os::say;

use crate::args::{
    EventsArgs, GetArgs, IdArg, JobArgs, JobWord, JobsArgs, LogsArgs, TokenCommand, TraceArgs, WatchArgs,
    env_file,
};
use crate::checkpoints::CheckpointCommand;
use crate::config::{apply, backup};
use crate::connect::peer_host::PeerHost;
use crate::connect::provider;
use crate::datasets::DataCommand;
use crate::files::{storage, transfers};
use crate::grammar::command::Command;
use crate::grammar::lookup::Lookup;
use crate::grammar::{Action, completion, lookup};
use crate::jobs::{
    cancel, enter, get, list, operator, resume, retention, submit, trace, wait, waiting, watch, why,
};
use crate::mesh::trust::TrustCommand;
use crate::mesh::{join, join_tokens, membership, status, trust};
use crate::monitoring::{bundle, doctor, events, incidents, page, top};
use crate::quotas::{tenants, usage};
use crate::resources::nodes::NodeCommand;
use crate::resources::{nodes, plan};
use crate::services::manage;
use crate::users::{accounts, audit, login, sso};
use crate::{
    CommandContext, CommandResult, Failure, Global, Style, connect, datasets, exit, images, logs, names,
    reservations, secrets, slurm, state_folder,
};

/// How long shell completion may wait for the names of jobs or clusters.
const NAMES_WITHIN: Duration = Duration::from_secs(3);

/// Runs a command at the peer that the flags or the saved context select.
pub async fn connect_and_perform(global: &Global, command: Action) -> CommandResult {
    let saved = connect::context(global)?;
    let tenant = match &saved {
        Some((_, context)) if global.token.is_none() => context.tenant.clone(),
        _ => None,
    };
    let ctx = |client, token| CommandContext {
        client,
        style: Style::new(global.color),
        json: global.json,
        token,
        secret: connect::own_token(global),
        tenant: tenant.clone(),
        state: Some(state_folder(global.state.as_deref())),
    };
    let Some((name, mut context)) = saved else {
        let state = state_folder(global.state.as_deref());
        let host = if global.peer.is_none() { PeerHost::beyond_socket(&state) } else { None };
        let (client, token) = match host.as_ref().and_then(|host| host.client(&state, global.token.clone())) {
            Some(client) => (client?, connect::own_token(global)),
            None => connect::client(global)?,
        };
        check_one_peer(&client, &command)?;
        let result = perform(&ctx(client, token), command).await;
        return result.map_err(|failure| match &host {
            Some(host) => host.explain(failure),
            None => failure,
        });
    };
    let targets = global.peer.as_deref().map_or_else(|| Ok(context.targets()), connect::targets)?;
    context.known.insist(global.peer.as_deref());
    let logged_out = || Failure::usage(format!("you are logged out of {name}"), "run `starling login`");
    let token = global.token.as_ref().or(context.token.as_ref()).ok_or_else(logged_out)?;
    let mut client = context.client(targets, Some(token))?;
    if global.token.is_none() && context.renewal.is_some() {
        client = client.with_tokens(provider::tokens(name.clone(), context.clone()));
    }
    check_one_peer(&client, &command)?;
    let keeps_track = global.peer.is_none() && global.token.is_none();
    let result = async {
        // A dry run prints its job even if no peer answers.
        if command.is_dry_run() {
            return perform(&ctx(client.clone(), None), command).await;
        }
        client.pinned().await?;
        let token = client.token().await?;
        if keeps_track {
            connect::keep_track(&name, &context, &client).await;
        }
        perform(&ctx(client.clone(), token), command).await
    };
    result.await.map_err(|failure| match failure {
        Failure::Client(ClientFailure::Untrusted(_, ref why))
            if !why.starts_with(WRONG_PEER) && why != NO_CA_KEY =>
        {
            let mut error = failure.document().error;
            error.hint =
                "the mesh's trust root may have been rotated: run `starling login` with the new --ca or \
                          --fingerprint, which `starling trust show` prints on any peer"
                    .into();
            ClientFailure::Api(502, error).into()
        }
        other => other,
    })
}

/// Refuses a change to "this peer" if several peers are known, since it would land at whichever happens to answer.
fn check_one_peer(client: &Client, action: &Action) -> Result<(), Failure> {
    let Action::Released(command) = action else { return Ok(()) };
    let hint = match command {
        Command::Drain(args) | Command::Undrain(args) if args.cluster.is_none() => "name the cluster",
        Command::Node(NodeCommand::Token { cluster: None, .. }) => "name the cluster with --cluster",
        Command::Node(
            NodeCommand::Cordon { target, .. }
            | NodeCommand::Uncordon(target)
            | NodeCommand::Rm { target, .. },
        ) if target.cluster().is_none() => "name the node as CLUSTER/NODE",
        Command::Data(DataCommand::Put(args)) if args.in_place => {
            "name the peer that has the folder with --peer"
        }
        Command::Join(_)
        | Command::Token(TokenCommand::Rotate)
        | Command::Trust(TrustCommand::Accept { .. }) => "name that one peer with --peer",
        _ => return Ok(()),
    };
    if client.can_fail_over() {
        Err(Failure::usage("this command changes one peer, but several are known", hint))
    } else {
        Ok(())
    }
}

/// Runs a command with a client that is already set up.
pub(crate) async fn perform(ctx: &CommandContext, mut action: Action) -> CommandResult {
    load_env_files(&mut action)?;
    let command = match action {
        Action::Run(args, flags) => return Box::pin(submit::run(ctx, args, flags)).await,
        Action::Resume(order, args, flags) => return Box::pin(resume::resume(ctx, order, args, flags)).await,
        Action::Storage(args) => return Box::pin(storage::storage(ctx, args)).await,
        Action::JoinToken(command) => return Box::pin(join_tokens::perform(ctx, command)).await,
        Action::Doctor(args) => return Box::pin(doctor::run(ctx, args)).await,
        Action::Backup(args) => return Box::pin(backup::backup(ctx, args)).await,
        Action::Restore(args) => return Box::pin(backup::restore(ctx, args)).await,
        Action::Job(verb) => return Box::pin(retention::perform(ctx, verb)).await,
        Action::Enter(command) => return Box::pin(enter::perform(ctx, command)).await,
        Action::Shell(args, flags) => return Box::pin(enter::shell(ctx, args, flags)).await,
        Action::Lookup(what) => {
            return Box::pin(lookup::perform(ctx, what)).await.map_err(Failure::of_a_read);
        }
        Action::MoveAnywhere(id) => {
            return Box::pin(operator::move_job(ctx, &id, None)).await;
        }
        Action::JobsUnlessNamed(name, args) => match Box::pin(lookup::job_named(ctx, &name)).await {
            Some(job) => return Ok(job),
            None => Command::Jobs(args),
        },
        Action::SshConfig | Action::Agent(_) => {
            return Err(Failure::usage("this command does not connect to a peer", ""));
        }
        Action::ChaosScenario(args, _) => Command::Chaos(args),
        Action::Released(command) => command,
    };
    let reads_only = command.reads_only();
    let is_kubectl =
        matches!(&command, Command::Get(args) if matches!(args.id.as_str(), "pods" | "pod" | "jobs"));
    // Boxed, because this future is as large as that of the largest command.
    Box::pin(dispatch(ctx, command))
        .await
        .inspect_err(|failure| {
            if is_kubectl && !ctx.json && matches!(failure.code(), exit::NOT_FOUND | exit::USAGE) {
                say!("tip: `starling jobs` lists jobs; `starling get ID` downloads a job's files");
            }
        })
        .map_err(|failure| if reads_only { failure.of_a_read() } else { failure })
}

/// Builds a large future outside its caller's frame. In a debug build, that frame has room for the futures of all
/// branches at once, which for `dispatch` comes close to the stack of a test's thread.
fn on_heap<F: Future>(build: impl FnOnce() -> F) -> std::pin::Pin<Box<F>> {
    Box::pin(build())
}

async fn dispatch(ctx: &CommandContext, mut command: Command) -> CommandResult {
    if let Err(failure) = resolve_job_names(ctx, &mut command).await {
        // `why` also explains a service.
        return match command {
            Command::Why(args) if matches!(failure.code(), exit::NOT_FOUND | exit::USAGE) => {
                manage::status(ctx, &args.id).await.map_err(|_| failure)
            }
            _ => Err(failure),
        };
    }
    match command {
        Command::Submit(args) => on_heap(|| submit::submit(ctx, args)).await,
        Command::Jobs(args) => list::list(ctx, args).await,
        Command::Job(args) => operator::job(ctx, args).await,
        Command::Move(args) => operator::move_job(ctx, &args.id, Some(args.cluster)).await,
        Command::Logs(args) if args.follow => {
            let id = args.id.clone();
            on_heap(|| waiting::beside(ctx, &id, logs::logs(ctx, args))).await
        }
        Command::Logs(args) => on_heap(|| logs::logs(ctx, args)).await,
        Command::Get(args) => get::get(ctx, args).await,
        Command::Data(command) => datasets::data(ctx, command).await,
        Command::Cancel(args) => cancel::cancel(ctx, args).await,
        Command::Wait(args) => wait::wait(ctx, args).await,
        Command::Why(args) => why::why(ctx, &args.id).await,
        Command::Top(args) => top::top(ctx, args).await,
        Command::Watch(args) => watch::watch(ctx, args).await,
        Command::Trace(args) => trace::trace(ctx, args).await,
        Command::Clusters(args) => status::clusters(ctx, args).await,
        Command::Links => status::links(ctx).await,
        Command::Transfers => transfers::transfers(ctx).await,
        Command::View(_) => status::view(ctx).await,
        Command::Plan(args) => plan::of_mesh(ctx, &args).await,
        Command::Peer => status::peer(ctx).await,
        Command::Page => page::page(ctx).await,
        Command::Doctor => status::doctor(ctx).await,
        Command::Incidents(args) => incidents::incidents(ctx, args).await,
        Command::Silence(args) => incidents::silence(ctx, args).await,
        Command::SupportBundle(args) => bundle::bundle(ctx, args).await,
        Command::Events(args)
            if args.past || args.since.or(args.until).is_some() || args.tenant.is_some() =>
        {
            audit::history(ctx, args).await
        }
        Command::Events(args) => logs::while_read(events::events(ctx, args)).await,
        Command::Usage(args) => usage::usage(ctx, args).await,
        Command::Audit(args) => audit::audit(ctx, args).await,
        Command::Token(args) => status::token(ctx, args).await,
        Command::User(command) => accounts::user(ctx, command).await,
        Command::Join(args) => join::join(ctx, args).await,
        Command::Member(args) => status::member(ctx, args).await,
        Command::Trust(command) => trust::trust(ctx, command).await,
        Command::Recover(args) => membership::recover(ctx, args).await,
        Command::Checkpoint(CheckpointCommand::Reject { id, name }) => {
            operator::reject_checkpoint(ctx, &id, name).await
        }
        Command::Secret(command) => secrets::secret(ctx, command).await,
        Command::Service(command) => on_heap(|| manage::service(ctx, command)).await,
        Command::Apply(args) => apply::apply(ctx, args).await,
        Command::Export(args) => apply::export(ctx, args).await,
        Command::Image(command) => images::image(ctx, command).await,
        Command::Tenant(args) => tenants::tenant(ctx, args).await,
        Command::Reserve(args) => reservations::reserve(ctx, args).await,
        Command::Reservations(args) => reservations::reservations(ctx, args).await,
        Command::Unreserve(args) => reservations::unreserve(ctx, &args.id).await,
        Command::Node(command) => nodes::node(ctx, command).await,
        Command::Drain(args) => status::drain(ctx, args.cluster, true).await,
        Command::Undrain(args) => status::drain(ctx, args.cluster, false).await,
        Command::Slurm(command) => on_heap(|| slurm::perform(ctx, command)).await,
        Command::Whoami => login::whoami(ctx).await,
        Command::Sso(command) => sso::sso(ctx, command).await,
        Command::Up(_)
        | Command::Run(_)
        | Command::Login(_)
        | Command::Logout
        | Command::Context(_)
        | Command::Demo(_)
        | Command::Replay(_)
        | Command::Chaos(_)
        | Command::Guard { .. }
        | Command::Work(_)
        | Command::Checkpoint(_)
        | Command::Completions(_)
        | Command::Man(_)
        | Command::Config(_) => {
            Err(Failure::usage("this command does not connect to a peer", "see `starling --help`"))
        }
    }
}

/// Reads the files that `--env-file` names into the command's variables.
fn load_env_files(action: &mut Action) -> Result<(), Failure> {
    match action {
        Action::Run(args, flags) | Action::Shell(args, flags) | Action::Resume(_, args, flags) => {
            env_file::load(&flags.env_file, &mut args.env)
        }
        Action::Released(Command::Submit(args)) => env_file::load(&args.env_file, &mut args.env),
        _ => Ok(()),
    }
}

/// Resolves the jobs that a command names. Commands that take several jobs, or that follow a resumed job to its
/// successor, resolve their own.
async fn resolve_job_names(ctx: &CommandContext, command: &mut Command) -> Result<(), Failure> {
    match command {
        Command::Job(JobArgs { id, word: Some(JobWord::Release), .. }) => {
            *id = names::to_change(ctx, id, "Release").await?;
        }
        Command::Job(JobArgs { id, word: Some(JobWord::ConfirmLost), yes: true, .. }) => {
            *id = names::to_change(ctx, id, "Confirm the loss of").await?;
        }
        Command::Checkpoint(CheckpointCommand::Reject { id, .. }) => {
            *id = names::to_change(ctx, id, "Give up a checkpoint of").await?;
        }
        Command::Job(JobArgs { id, .. })
        | Command::Logs(LogsArgs { id, .. })
        | Command::Get(GetArgs { id, .. })
        | Command::Why(IdArg { id })
        | Command::Watch(WatchArgs { id, .. })
        | Command::Trace(TraceArgs { id, .. })
        | Command::Jobs(JobsArgs { array: Some(id), .. })
        | Command::Events(EventsArgs { job: Some(id), .. }) => *id = names::resolve(ctx, id).await?,
        Command::Wait(args) => {
            for id in &mut args.ids {
                match names::resolve(ctx, id).await {
                    Ok(resolved) => *id = resolved,
                    // `wait` retries after these failures by itself.
                    Err(ClientFailure::Broken(..) | ClientFailure::Api(503 | 504, _)) => {}
                    Err(failure) => return Err(failure.into()),
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Runs the hidden command behind shell completion. Fails only if no name belongs at the cursor.
pub fn print_names(typed: &[OsString]) -> ExitCode {
    let Some((global, kind, start)) = completion::at_cursor(typed) else { return ExitCode::FAILURE };
    if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() {
        let asked = Box::pin(connect_and_perform(&global, Action::Lookup(Lookup::Names(kind, start))));
        if let Ok(Ok(reply)) = runtime.block_on(async { tokio::time::timeout(NAMES_WITHIN, asked).await }) {
            let _ = std::io::stdout().write_all(reply.text.as_bytes());
        }
        runtime.shutdown_background();
    }
    ExitCode::SUCCESS
}

//! Identifies processes and their descendants, and kills exactly those.
//!
//! The kernel reuses process ids, so a [`ProcessId`] also has the process's start time.

mod stat;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getrlimit, kill_process_group, pidfd_open, pidfd_send_signal,
    setrlimit,
};
use serde::{Deserialize, Serialize};

pub use self::stat::Stat;

/// Environment variable that carries an attempt's cookie, a value that tells its processes from all others.
pub const COOKIE_VARIABLE: &str = "STARLING_ATTEMPT";

/// How often [`descendants`] walks a tree that keeps changing.
const WALKS_MAX: u32 = 4;

/// The identity of a process. Its start time tells it from later ones with the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProcessId {
    /// The process id.
    pub pid: i32,
    /// The start time, in clock ticks since the boot.
    pub start: u64,
}

/// A process as `/proc` shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// The process's identity.
    pub id: ProcessId,
    /// The id of its parent.
    pub parent: i32,
    /// The id of its process group.
    pub group: i32,
    /// The id of its session.
    pub session: i32,
    /// Whether it is dead, and not yet reaped.
    pub zombie: bool,
}

/// Kills a child's whole process group if it is dropped before the child was waited for, so that nothing that the child
/// has started outlives a timeout.
#[derive(Debug)]
pub struct OwnGroup(Option<Pid>);

impl OwnGroup {
    /// Guards a child that was started with `process_group(0)`. It does nothing if the child was already waited for.
    pub fn of(child: &tokio::process::Child) -> Self {
        Self(child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw))
    }
    /// Disarms the kill. Call this once the child was waited for, because its id may then be reused.
    pub fn over(mut self) {
        self.0 = None;
    }
}

impl Drop for OwnGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // An error means that the group is gone already.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Reads one process.
pub fn read(pid: i32) -> Option<Process> {
    try_read(pid).ok().flatten()
}

fn try_read(pid: i32) -> io::Result<Option<Process>> {
    // Its name need not be UTF-8.
    Ok(file_of(pid, "stat")?.and_then(|stat| parse(pid, &String::from_utf8_lossy(&stat))))
}

/// Reads a file of a process. None if the process is gone or another user's. An error, such as having no descriptor
/// left, says nothing about the process.
fn file_of(pid: i32, name: &str) -> io::Result<Option<Vec<u8>>> {
    match fs::read(format!("/proc/{pid}/{name}")) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::SRCH | Errno::ACCESS | Errno::PERM) => Ok(None),
            _ => Err(error),
        },
    }
}

fn parse(pid: i32, stat: &str) -> Option<Process> {
    let stat = Stat::parse(stat)?;
    Some(Process {
        id: ProcessId { pid, start: stat.start()? },
        parent: stat.parent()?,
        group: stat.group()?,
        session: stat.session()?,
        // The state is its first thread's, which may leave before the others.
        zombie: matches!(stat.state()?, b'Z' | b'X') && stat.threads()? <= 1,
    })
}

/// The identity of this process.
pub fn own() -> std::io::Result<ProcessId> {
    let pid = rustix::process::getpid().as_raw_nonzero().get();
    read(pid).map(|p| p.id).ok_or_else(|| std::io::Error::other("/proc is not there"))
}

/// Lists all processes that can be read. They keep running meanwhile, so the list is no snapshot.
///
/// If each of a machine's supervisors called this, the cost would grow with the square of its jobs. So it is only for
/// processes that are no [`descendants`] of a known one.
pub fn all() -> Vec<Process> {
    pids().unwrap_or_default().into_iter().filter_map(read).collect()
}

fn pids() -> io::Result<Vec<i32>> {
    let pid = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    fs::read_dir("/proc")?.filter_map(|entry| entry.map(pid).transpose()).collect()
}

/// The ids of a process's threads.
pub(crate) fn threads(pid: i32) -> Vec<i32> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Whether the kernel lists the children of each thread.
fn has_child_lists() -> bool {
    static HAS_LISTS: OnceLock<bool> = OnceLock::new();
    *HAS_LISTS.get_or_init(|| fs::exists("/proc/thread-self/children").unwrap_or(false))
}

/// The children that the kernel lists for these threads of a process.
fn listed_children(pid: i32, threads: &[i32]) -> Vec<i32> {
    let list = |thread: &i32| fs::read_to_string(format!("/proc/{pid}/task/{thread}/children")).ok();
    let lists: String = threads.iter().filter_map(list).collect();
    lists.split_ascii_whitespace().filter_map(|child| child.parse().ok()).collect()
}

/// Collects all processes below `root`, parents first.
fn walk(root: i32, mut children_of: impl FnMut(i32) -> Vec<Process>) -> Vec<Process> {
    let mut found = Vec::new();
    let mut next = vec![root];
    while let Some(parent) = next.pop() {
        for child in children_of(parent) {
            next.push(child.id.pid);
            found.push(child);
        }
    }
    found
}

/// The children of a process. Like [`listed_descendants`], this may skip one.
pub fn children(parent: i32) -> Vec<Process> {
    let mut found = if has_child_lists() {
        listed_children(parent, &threads(parent)).into_iter().filter_map(read).collect()
    } else {
        all()
    };
    found.retain(|child| child.parent == parent);
    found
}

/// All processes that descend from `root`, parents first. Orphans stay in the tree only if `root` is a subreaper.
///
/// A walk may skip a process while another one exits, so the tree is walked until two walks agree. The result has what
/// any of them has found.
pub fn descendants(root: i32) -> Vec<Process> {
    let mut found = listed_descendants(root);
    if !has_child_lists() {
        return found;
    }
    let ids = |walk: &[Process]| walk.iter().map(|process| process.id).collect::<BTreeSet<_>>();
    let mut last = ids(&found);
    for _ in 1..WALKS_MAX {
        let next = listed_descendants(root);
        let present = ids(&next);
        // An orphan has a new parent by now, so the newest walk counts.
        found.retain(|process| !present.contains(&process.id));
        found.splice(..0, next);
        if present == last {
            break;
        }
        last = present;
    }
    found
}

/// The descendants of this process.
pub fn own_descendants() -> Vec<Process> {
    descendants(rustix::process::getpid().as_raw_nonzero().get())
}

/// Finds the descendants among all processes, on a kernel that does not list children.
fn scanned_descendants(root: i32) -> Vec<Process> {
    let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in all() {
        children.entry(process.parent).or_default().push(process);
    }
    walk(root, |parent| children.remove(&parent).unwrap_or_default())
}

/// Finds the [`descendants`] through the kernel's lists of children, so that the machine's other processes cost
/// nothing. A list may skip a child while another one exits, so this is only for callers that look again.
pub fn listed_descendants(root: i32) -> Vec<Process> {
    if !has_child_lists() {
        return scanned_descendants(root);
    }
    walk(root, children)
}

/// Reads the [`Stat`] of these processes and of their descendants, at most `limit` in all, beginning with the last root.
/// A process that has gone has none. Like [`listed_descendants`], this may skip a child.
pub fn stats_of_trees(roots: &[i32], limit: usize) -> BTreeMap<i32, Option<Stat>> {
    let has_lists = has_child_lists();
    let mut next = roots.to_vec();
    if !has_lists {
        next.extend(roots.iter().flat_map(|root| descendants(*root)).map(|process| process.id.pid));
    }
    let mut found = BTreeMap::new();
    while let Some(pid) = next.pop()
        && found.len() < limit
    {
        let Entry::Vacant(entry) = found.entry(pid) else { continue };
        if let Some(stat) = entry.insert(Stat::read(pid))
            && has_lists
        {
            let threads = if stat.threads() == Some(1) { vec![pid] } else { threads(pid) };
            next.extend(listed_children(pid, &threads));
        }
    }
    found
}

/// What is left of an attempt whose guard (supervisor) is dead: processes that carry its cookie or its [`mark`], and
/// members of the guard's session. Callers take an empty list as proof, so a process that cannot be read is an error.
pub fn leftovers(guard: ProcessId, cookie: &str) -> io::Result<Vec<Process>> {
    let processes: Vec<Process> =
        pids()?.into_iter().filter_map(|pid| try_read(pid).transpose()).collect::<io::Result<_>>()?;
    // A session's number is not given out again while a member lives; if its leader is another process now,
    // no member of the old session was left.
    let reused = processes.iter().any(|p| p.id.pid == guard.pid && p.id.start != guard.start);
    let of_session = |p: &Process| !reused && p.session == guard.pid && p.id.start >= guard.start;
    let own = rustix::process::getpid().as_raw_nonzero().get();
    let mut left = Vec::new();
    for process in processes.into_iter().filter(|p| !p.zombie && p.id.pid != own && p.id != guard) {
        if of_session(&process) || has_cookie(process.id.pid, cookie)? || has_mark(process.id.pid, cookie)? {
            left.push(process);
        }
    }
    Ok(left)
}

/// Marks this process and all that will descend from it as part of an attempt.
///
/// The mark is the soft limit on file locks, which Linux does not enforce. Unlike the cookie it survives `env -i` and
/// `setsid`, and it can be read from the processes of other users.
pub fn mark(cookie: &str) -> io::Result<()> {
    let Some(mark) = mark_of(cookie) else { return Ok(()) };
    Ok(setrlimit(Resource::Locks, Rlimit { current: Some(mark), ..getrlimit(Resource::Locks) })?)
}

/// 56 bits of the cookie, above any limit that somebody would choose.
fn mark_of(cookie: &str) -> Option<u64> {
    u64::from_str_radix(cookie.get(..14)?, 16).ok().map(|bits| bits | (1 << 60))
}

/// Marks this process and its descendants as a confined job, for [`confined_clients`]. Without capabilities, the mark cannot
/// be removed: it is a lower hard limit on file locks than the peer's, together with `no_new_privs`.
pub fn mark_confined() -> io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Locks);
    // Where there is no limit, the new one stays above every attempt's own mark.
    let maximum = maximum.map_or(1 << 62, |limit| limit.saturating_sub(1));
    let current = current.map_or(maximum, |limit| limit.min(maximum));
    setrlimit(Resource::Locks, Rlimit { current: Some(current), maximum: Some(maximum) })?;
    Ok(rustix::thread::set_no_new_privs(true)?)
}

/// Returns a test of whether the client of a Unix socket, given by its user and process id, is a confined job. A client
/// that has exited counts as one, because it may have passed its connection on.
pub fn confined_clients() -> impl Fn(u32, i32) -> bool {
    // A peer that runs inside a job has the mark itself, and so do its administrators. A job can lower the peer's limit,
    // so that is read only once, and only in this case.
    let is_marked = rustix::thread::no_new_privs().unwrap_or(false);
    let own = if is_marked { getrlimit(Resource::Locks).maximum.unwrap_or(u64::MAX) } else { u64::MAX };
    move |uid, pid| {
        let field = |file: &str, name: &str, index: usize| {
            let text = file_of(pid, file).ok()??;
            let text = String::from_utf8_lossy(&text);
            Some(
                text.lines()
                    .find_map(|line| line.strip_prefix(name))?
                    .split_whitespace()
                    .nth(index)?
                    .to_owned(),
            )
        };
        let is_lower = |limit: String| limit.parse().is_ok_and(|limit: u64| limit < own);
        // Jobs that can open the socket have this process's user, and are visible in its PID namespace.
        pid != 0
            && uid == rustix::process::geteuid().as_raw()
            && field("status", "NoNewPrivs:", 0).is_none_or(|set| set != "0")
            && field("limits", "Max file locks", 1).is_none_or(is_lower)
    }
}

/// The id that a process has in its own PID namespace.
pub fn inner_pid(pid: i32) -> Option<i32> {
    let status = file_of(pid, "status").ok()??;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix("NSpid:"))?.split_whitespace().last()?.parse().ok()
}

fn has_mark(pid: i32, cookie: &str) -> io::Result<bool> {
    let limits = file_of(pid, "limits")?.unwrap_or_default();
    let limits = String::from_utf8_lossy(&limits);
    let soft = limits
        .lines()
        .find_map(|l| l.strip_prefix("Max file locks")?.split_whitespace().next()?.parse().ok());
    Ok(soft.is_some() && soft == mark_of(cookie))
}

/// Whether a process has an attempt's cookie in its environment.
pub fn has_cookie(pid: i32, cookie: &str) -> io::Result<bool> {
    let wanted = format!("{COOKIE_VARIABLE}={cookie}");
    let all = file_of(pid, "environ")?.unwrap_or_default();
    Ok(all.split(|b| *b == 0).any(|entry| entry == wanted.as_bytes()))
}

/// Tells a command that has entered a job which process is the job's first, as `PID:START`.
pub const FIRST_PROCESS_VARIABLE: &str = "STARLING_FIRST_PROCESS";

/// The process with which an attempt's program began, if this one may read its environment.
pub fn first_of_attempt(cookie: &str) -> Option<ProcessId> {
    let own = own().ok()?;
    // A container's init and the supervisor's helpers have the cookie too.
    let is_the_programs = |id: &ProcessId| {
        *id != own
            && id.pid != 1
            && has_cookie(id.pid, cookie).unwrap_or(false)
            && command_line(id.pid).get(1).is_none_or(|word| word != "guard")
    };
    all().into_iter().map(|process| process.id).filter(is_the_programs).min_by_key(|id| (id.start, id.pid))
}

/// The words with which a process was started.
pub fn command_line(pid: i32) -> Vec<String> {
    let bytes = file_of(pid, "cmdline").ok().flatten().unwrap_or_default();
    String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect()
}

/// Sends a signal to exactly this process, never to a later one with its id.
pub fn signal(id: ProcessId, signal: Signal) {
    let Some(fd) = Pid::from_raw(id.pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()) else {
        return;
    };
    if read(id.pid).is_some_and(|p| p.id == id) {
        // It may be gone by now, which is as good.
        let _ = pidfd_send_signal(&fd, signal);
    }
}

/// Sends a signal to a process group. Its leader must not be reaped yet, so that no other group can have its id.
pub fn signal_group(leader: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(leader) {
        let _ = kill_process_group(pid, signal);
    }
}

/// Kills the processes in this order. Put parents first, because a shell that outlives its child may exit with 0.
pub fn kill_all<'a>(processes: impl IntoIterator<Item = &'a Process>) {
    for process in processes.into_iter().filter(|p| !p.zombie) {
        signal(process.id, Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stat_line_with_a_hostile_name_is_read() {
        let line = "17 (a) b) R 9 (x) S 4 17 3 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 12345 1 1";
        let process = parse(17, line).expect("parses");
        assert_eq!((process.parent, process.group, process.session), (4, 17, 3));
        assert_eq!(process.id, ProcessId { pid: 17, start: 12345 });
        for bad in ["", "1 (x", "1 (x) S", "1 (x) S a b c"] {
            assert_eq!(parse(1, bad), None, "{bad:?}");
        }
        assert!(own().is_ok());
    }

    #[test]
    fn a_process_whose_first_thread_has_left_is_not_dead() {
        let line =
            |threads| format!("17 (a) Z 4 17 3 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 {threads} 0 12345 1 1");
        assert_eq!([1, 2].map(|threads| parse(17, &line(threads)).expect("parses").zombie), [true, false]);
    }

    /// The kernel cuts a name after 15 bytes, also inside a character.
    #[test]
    fn a_process_whose_name_is_no_text_is_found() {
        let script = r"printf '\377' > /proc/self/comm; echo; read line";
        let piped = std::process::Stdio::piped;
        let mut child = std::process::Command::new("sh")
            .args(["-c", script])
            .stdin(piped())
            .stdout(piped())
            .spawn()
            .expect("starts");
        io::Read::read_exact(child.stdout.as_mut().expect("piped"), &mut [0]).expect("it has its name");
        let pid = i32::try_from(child.id()).expect("a pid");
        assert_eq!(file_of(pid, "comm").expect("reads"), Some(b"\xff\n".to_vec()));
        assert!(all().iter().any(|process| process.id.pid == pid));
        child.wait().expect("ends with its input");
    }

    #[test]
    fn a_tree_is_found_without_reading_other_processes() {
        let start = |script: &str| {
            let piped = std::process::Stdio::piped;
            let mut command = std::process::Command::new("sh");
            let mut child =
                command.args(["-c", script]).stdin(piped()).stdout(piped()).spawn().expect("starts");
            io::Read::read_exact(child.stdout.as_mut().expect("piped"), &mut [0]).expect("it has forked");
            child
        };
        let mut tree = start("( (echo; read line); true ); true");
        let mut others = start("exec 3<&0; for _ in $(seq 200); do read line <&3 & done; echo; wait");
        let reads = || -> u64 {
            let counters = fs::read_to_string("/proc/thread-self/io").expect("the kernel counts reads");
            counters.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).expect("a count")
        };
        let root = i32::try_from(tree.id()).expect("a pid");
        let before = reads();
        let found = descendants(root);
        let count = reads() - before;
        assert_eq!(Vec::from_iter(found.iter().map(|process| process.parent)), [root, found[0].id.pid]);
        assert!(count < 200, "{count} reads");
        tree.wait().expect("ends with its input");
        others.wait().expect("ends with its input");
    }

    #[test]
    fn a_process_is_not_taken_for_another_of_its_number() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().expect("starts");
        let pid = i32::try_from(child.id()).expect("a pid");
        let real = read(pid).expect("is there").id;
        signal(ProcessId { pid, start: real.start + 1 }, Signal::KILL);
        assert_eq!(child.try_wait().expect("waits"), None, "another process was meant");
        signal(real, Signal::KILL);
        assert!(!child.wait().expect("waits").success());
    }
}

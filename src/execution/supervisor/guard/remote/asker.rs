//! The client with which a guard (an attempt's supervisor) talks to a peer on another machine. It sends questions over
//! a TCP connection, or else leaves them in the attempt's folder, and converts the answers to this machine's clock.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use data_encoding::HEXLOWER;
use starling_base::{Instant, Span};
use starling_os::clock;
use starling_protocol::api::AttemptKey;

use super::{
    Answer, From, FullAnswer, FullQuestion, LINE_BYTES_MAX, LineFile, Question, Told, What, open, seal,
};
use crate::attempts::account::Account;
use crate::attempts::folder::{AttemptDir, Remote, read_json, write_json_unsynced};

/// The longest times for connecting and for an answer.
const CONNECT_TIME: Duration = Duration::from_secs(1);

const ANSWER_TIME: Duration = Duration::from_secs(2);

/// The longest pause after a connection has failed.
const LINE_PAUSE: Span = Span::secs(5);

struct PeerConnection {
    reader: BufReader<TcpStream>,
}

/// A guard's client for its peer. It connects when it first has something to send.
pub struct Asker {
    key: AttemptKey,
    guard: String,
    remote: Remote,
    secret: Vec<u8>,
    dir: AttemptDir,
    line: Option<PeerConnection>,
    /// The earliest time for the next try to connect.
    pub(in crate::guard) line_again: Instant,
    /// The time of the next regular question.
    due: Instant,
    /// The nonce of the unanswered question in the folder, and when it was asked.
    filed: Option<(String, Instant)>,
    /// The last error of the connection.
    trouble: String,
    /// The extended grace period in the last answer, and when that was asked for.
    pub(in crate::guard) extension: Option<(Span, Instant)>,
    /// The longest time limit that an answer has brought.
    pub(in crate::guard) time_limit: Option<Span>,
    /// Whether the peer has asked for tunnels into the rank.
    pub(in crate::guard) is_visited: bool,
    pub(in crate::guard) has_leader_succeeded: bool,
    pub(in crate::guard) has_pods_on_one_node: bool,
    pub(in crate::guard) samples_pause: Option<Span>,
    pub(in crate::guard) pause_obstacle: Option<String>,
    pub(in crate::guard) account: Option<Account>,
}

impl Asker {
    /// Makes a client, and sends nothing yet.
    pub fn new(key: AttemptKey, remote: Remote, dir: AttemptDir) -> Self {
        let secret = HEXLOWER.decode(remote.secret.as_bytes()).unwrap_or_default();
        let zero = Instant(0);
        Self {
            key,
            guard: if remote.begin { given_name(&dir).unwrap_or_else(own_name) } else { String::new() },
            remote,
            secret,
            dir,
            line: None,
            line_again: zero,
            due: zero,
            filed: None,
            trouble: String::new(),
            extension: None,
            is_visited: false,
            has_leader_succeeded: false,
            has_pods_on_one_node: false,
            samples_pause: None,
            pause_obstacle: None,
            account: None,
            time_limit: None,
        }
    }

    /// Describes the last failure to reach the peer.
    pub fn trouble(&self) -> String {
        let file = self.remote.line.display();
        format!("{} (and no answer in its folder; the peer's address is in {file})", self.trouble)
    }

    /// The socket to wait on, because the peer may ask for a question at any time.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.line.as_ref().map(|l| l.reader.get_ref().as_fd())
    }

    /// Makes the next question due at once if the peer has asked for one, or if the guard was `woken`.
    pub fn listen(&mut self, woken: bool) {
        if woken {
            self.due = Instant(0);
        }
        let Some(line) = &mut self.line else { return };
        if line.reader.get_ref().set_nonblocking(true).is_err() {
            self.line = None;
            return;
        }
        match line.reader.fill_buf() {
            Ok([]) => self.line = None,
            Ok(bytes) => {
                let n = bytes.len();
                line.reader.consume(n);
                self.due = Instant(0);
            }
            Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(_) => self.line = None,
        }
    }

    /// Asks for the lease if the next question is due.
    pub fn ask_if_due(&mut self, now: Instant, every: Span) -> Option<Told> {
        if now < self.due {
            return None;
        }
        self.due = now + every;
        self.ask()
    }

    /// Asks for permission to start the rank, which only one guard gets. This needs a connection, because only that
    /// guard may ask through the files.
    pub fn begin(&mut self) -> Option<Told> {
        self.line_again = Instant(0);
        self.exchange(What::Begin)
    }

    /// Asks for the lease over the connection, or else through the files.
    pub fn ask(&mut self) -> Option<Told> {
        let told = self.exchange(What::Ask);
        if self.remote.begin { told } else { told.or_else(|| self.ask_through_files()) }
    }

    /// Reports an event. If that fails, the peer learns of it later from the files in the folder.
    pub fn tell(&mut self, what: What) {
        self.confirm(what);
    }

    /// Sends a message, and returns the answer if one has come.
    pub(in crate::guard) fn confirm(&mut self, what: What) -> Option<Told> {
        // A connection that broke since the last question is only noticed now, so there is a second try.
        (0..2).find_map(|_| {
            self.line_again = Instant(0);
            self.exchange(what.clone())
        })
    }

    /// Asks for a tunnel on a new connection. Returns its socket, and the certificate that the peer will show on it.
    pub(in crate::guard) fn into_tunnel(mut self, for_visit: bool) -> std::io::Result<(TcpStream, String)> {
        self.line = Some(self.connect().map_err(std::io::Error::other)?);
        let certificate = self.round_trip(&self.question(nonce(), What::Tunnel), for_visit)?.certificate;
        let socket = self.line.map(|line| line.reader.into_inner());
        socket.zip(certificate).ok_or_else(|| std::io::Error::other("the peer takes no tunnels"))
    }

    fn exchange(&mut self, what: What) -> Option<Told> {
        let now = clock::now();
        if self.line.is_none() {
            if now < self.line_again {
                return None;
            }
            match self.connect() {
                Ok(line) => self.line = Some(line),
                Err(why) => {
                    self.trouble = why;
                    // A refusal costs no time, and a guard without a shared folder has no other way to ask.
                    let took = clock::now().since(now);
                    let pause = if self.remote.begin { took.scale(5, 1) } else { LINE_PAUSE };
                    self.line_again = clock::now() + pause.min(LINE_PAUSE);
                    return None;
                }
            }
        }
        let asked_at = clock::now();
        let nonce = nonce();
        let question = self.question(nonce, what);
        match self.round_trip(&question, false) {
            Ok(answer) => Some(told(answer, asked_at)),
            Err(error) => {
                self.trouble = format!("the line broke: {error}");
                self.line = None;
                None
            }
        }
    }

    fn question(&self, nonce: String, what: What) -> Question {
        let part = self.remote.part.clone();
        let guard = self.guard.clone();
        Question { key: self.key, part, guard, nonce, what }
    }

    fn connect(&self) -> Result<PeerConnection, String> {
        let file: LineFile = read_json(&self.remote.line).map_err(|e| format!("no address: {e}"))?;
        let here = clock::boot_id().is_ok_and(|boot| boot == file.boot);
        let near = here.then(|| format!("127.0.0.1:{}", file.port));
        let mut trouble = "no address".to_owned();
        for address in near.iter().chain(&file.addresses) {
            if self.remote.begin
                && let Some(stream) = crate::route::for_guard(address, &self.remote.line)
            {
                return Ok(PeerConnection { reader: BufReader::new(stream) });
            }
            let resolved = address.to_socket_addrs().inspect_err(|e| trouble = format!("{address}: {e}"));
            for one in resolved.into_iter().flatten().take(starling_os::network::RECORDS_MAX) {
                match TcpStream::connect_timeout(&one, CONNECT_TIME) {
                    Ok(stream) => {
                        let _ = stream.set_nodelay(true);
                        return Ok(PeerConnection { reader: BufReader::new(stream) });
                    }
                    Err(e) => trouble = format!("{one}: {e}"),
                }
            }
        }
        Err(trouble)
    }

    /// Sends a question on the open connection, and waits for the answer with its nonce.
    fn round_trip(&mut self, question: &Question, for_visit: bool) -> std::io::Result<Answer> {
        let other = |text: &str| std::io::Error::other(text.to_owned());
        let asked = question.clone();
        let pause_obstacle = self.pause_obstacle.clone();
        let account = self.account.clone();
        let full = FullQuestion { question: asked, takes_visits: true, for_visit, pause_obstacle, account };
        let sealed = seal(&self.secret, From::Guard, &full).ok_or_else(|| other("too long"))?;
        let line = self.line.as_mut().ok_or_else(|| other("no line"))?;
        let stream = line.reader.get_ref();
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(ANSWER_TIME))?;
        stream.set_write_timeout(Some(ANSWER_TIME))?;
        let mut writer = stream;
        let asked_at = clock::now();
        writer.write_all(&sealed)?;
        let until = clock::now() + Span::secs(2);
        let mut text = Vec::new();
        while clock::now() < until {
            text.clear();
            let mut limited = std::io::Read::take(&mut line.reader, LINE_BYTES_MAX as u64);
            if limited.read_until(b'\n', &mut text)? == 0 {
                return Err(other("closed by the peer"));
            }
            // Any other message is a request for a question, or the answer to an older one.
            if let Some(FullAnswer {
                answer,
                extended_grace,
                time_limit,
                is_visited,
                has_leader_succeeded,
                has_pods_on_one_node,
                samples_pause,
            }) = open(&self.secret, From::Peer, &text)
                && answer.nonce == question.nonce
            {
                self.extension = extended_grace.map(|grace| (grace, asked_at));
                self.time_limit = self.time_limit.max(time_limit);
                self.is_visited |= is_visited;
                self.has_leader_succeeded |= has_leader_succeeded;
                self.has_pods_on_one_node |= has_pods_on_one_node;
                self.samples_pause = samples_pause;
                return Ok(answer);
            }
        }
        Err(other("no answer in time"))
    }

    /// Reads the answer to the previous question in the folder, and leaves a new question if it has come.
    fn ask_through_files(&mut self) -> Option<Told> {
        let answer: Option<Answer> = read_json(&self.dir.file("answer.json")).ok();
        let mine = self.filed.take();
        let found = match (&answer, &mine) {
            (Some(answer), Some((nonce, at))) if answer.nonce == *nonce => Some(told(answer.clone(), *at)),
            _ => None,
        };
        // An unanswered question stays: it may be answered yet, and counts from when it was asked.
        if found.is_none() && mine.is_some() {
            self.filed = mine;
            return None;
        }
        let asked_at = clock::now();
        let nonce = nonce();
        let question = self.question(nonce.clone(), What::Ask);
        if write_json_unsynced(&self.dir.file("question.json"), &question).is_ok() {
            self.filed = Some((nonce, asked_at));
        }
        found
    }
}

/// Converts an answer to this machine's clock, on which its question was sent at `asked_at`.
pub(super) fn told(answer: Answer, asked_at: Instant) -> Told {
    // A renewal from before this machine's boot has no time on its clock, and does not count.
    let renewed_at = answer.age_us.and_then(|age| asked_at.0.checked_sub(age)).map(Instant);
    Told {
        renewed_at,
        stop: answer.stop,
        may: answer.may,
        master: answer.master,
        nodes: answer.nodes,
        files: answer.files,
        secrets: answer.secrets,
        addresses: answer.addresses,
    }
}

fn nonce() -> String {
    HEXLOWER.encode(&rand::random::<[u8; 16]>())
}

/// The file in which an agent names a guard.
pub const NAME_FILE: &str = "guard-name";

/// The name that the guard's starter has chosen for it, if any.
pub fn given_name(dir: &AttemptDir) -> Option<String> {
    read_json(&dir.file(NAME_FILE)).ok()
}

/// The pod's id, or else a random name. Each pod has one guard, and with the id the peer can ask how that pod ended.
fn own_name() -> String {
    std::env::var("STARLING_POD_UID").ok().filter(|uid| !uid.is_empty()).unwrap_or_else(nonce)
}

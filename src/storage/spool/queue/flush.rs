//! Lets a rank's supervisor catch up with the rank's output before a commit enters the queue.
//!
//! The metrics that a job has printed before a commit belong to its snapshot: the job's record keeps them with it, and
//! a fork inherits them. The supervisor may not have read them yet, so the commit writes a byte to a FIFO in the spool,
//! and waits until the supervisor has taken it out.

use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use rustix::io::{Errno, ioctl_fionread};
use starling_base::Span;
use starling_os::clock;

use crate::dir::SAFE_OPEN;
use crate::{Commit, SPOOL, Spool};

/// The longest wait for a supervisor that is blocked. The snapshot matters more than the last points of a curve.
const ANSWER_WITHIN: Span = Span::secs(3);
const POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };

fn name(rank: u32) -> String {
    format!("flush-{rank}")
}

/// The supervisor's end of the FIFO, which is readable while somebody waits for an answer.
#[derive(Debug)]
pub struct FlushRequests(File);

impl FlushRequests {
    /// The number of requests that wait.
    pub fn count(&self) -> u64 {
        ioctl_fionread(&self.0).unwrap_or(0)
    }

    /// Answers so many of the oldest requests.
    pub fn answer(&self, count: u64) {
        // An error means that the job has read the bytes itself.
        let _ = io::copy(&mut (&self.0).take(count), &mut io::sink());
    }
}

impl AsFd for FlushRequests {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Spool {
    /// Begins to take requests, for the supervisor whose first rank has this number.
    pub fn flush_requests(&self, rank: u32) -> io::Result<FlushRequests> {
        let spool = self.open(SPOOL)?;
        match mkfifoat(CWD, spool.at(name(rank)), Mode::RUSR | Mode::WUSR) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        // Without a writer, the FIFO would be readable all the time.
        let fifo = self.open_fifo(rank, OFlags::RDWR)?;
        // An image may run as any user.
        fifo.set_permissions(Permissions::from_mode(0o622))?;
        Ok(FlushRequests(fifo))
    }

    /// Waits until the rank's supervisor has read what was printed so far. Returns at once if none listens here.
    pub(crate) fn await_flush(&self, commit: &Commit<'_>) {
        let Ok(mut fifo) = self.open_fifo(commit.rank, OFlags::WRONLY) else { return };
        if fifo.write_all(&[0]).is_err() {
            return;
        }
        // The other ranks wait meanwhile, and must not run out of patience.
        let until = clock::now() + ANSWER_WITHIN.min(commit.patience.scale(1, 4));
        while ioctl_fionread(&fifo).is_ok_and(|waiting| waiting > 0) && clock::now() < until {
            // The only possible event is that the supervisor has closed its end.
            if poll(&mut [PollFd::new(&fifo, PollFlags::empty())], Some(&POLL)) == Ok(1) {
                return;
            }
        }
    }

    fn open_fifo(&self, rank: u32, access: OFlags) -> io::Result<File> {
        let spool = self.open(SPOOL)?;
        let fifo = File::from(rustix::fs::open(spool.at(name(rank)), SAFE_OPEN | access, Mode::empty())?);
        // The job may have put anything there.
        let meta = fifo.metadata()?;
        if meta.file_type().is_fifo() && meta.nlink() == 1 {
            Ok(fifo)
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }
}

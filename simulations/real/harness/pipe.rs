//! Reads a child's output with a time limit, so that a stuck child fails its test with evidence.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::fd::OwnedFd;
use std::process::Child;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::LONG;

const TAIL_BYTES: usize = 2_000;

/// A read panics if nothing arrives within [`LONG`]. Readers of lines would take an error for the end.
pub struct ChildPipe {
    pipe: File,
    pid: u32,
    tail: Vec<u8>,
}

impl ChildPipe {
    pub fn stdout(child: &mut Child) -> BufReader<Self> {
        Self::buffered(child.stdout.take().expect("a pipe").into(), child.id())
    }

    pub fn stderr(child: &mut Child) -> BufReader<Self> {
        Self::buffered(child.stderr.take().expect("a pipe").into(), child.id())
    }

    pub fn into_fd(self) -> OwnedFd {
        self.pipe.into()
    }

    fn buffered(pipe: OwnedFd, pid: u32) -> BufReader<Self> {
        BufReader::new(Self { pipe: pipe.into(), pid, tail: Vec::new() })
    }
}

impl Read for ChildPipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = Timespec::try_from(LONG).expect("a short time");
        let about = |name| fs::read_to_string(format!("/proc/{}/{name}", self.pid)).unwrap_or_default();
        assert!(
            poll(&mut [PollFd::new(&self.pipe, PollFlags::IN)], Some(&limit))? > 0,
            "`{}` has been silent for {LONG:?}, and waits in {}. Its last output was:\n{}",
            about("cmdline").replace('\0', " ").trim_end(),
            about("wchan"),
            String::from_utf8_lossy(&self.tail)
        );
        let count = self.pipe.read(buffer)?;
        self.tail.extend(&buffer[..count]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        Ok(count)
    }
}

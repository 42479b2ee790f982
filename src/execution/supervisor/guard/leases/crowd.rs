//! Estimates how long this machine needs to pause all of its jobs.
//!
//! They share one lease, so their pauses begin together and compete for the processors. A pause that is not complete in
//! time becomes a kill.

use std::fs;

use starling_base::Span;

/// The processor time to allow for each of the machine's threads. A small job and its supervisor have six, and their
/// pause makes a few hundred system calls, which are slow on a busy virtual machine.
const PER_THREAD: Span = Span::millis(2);

/// The time that all pauses may need together. It is zero if the kernel does not tell.
pub(super) fn time_for_pauses() -> Span {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    // The affinity of this process would count only the processors of its own job.
    estimate(&read("/proc/loadavg"), &read("/sys/devices/system/cpu/online")).unwrap_or_default()
}

fn estimate(loadavg: &str, online: &str) -> Option<Span> {
    let threads: u64 = loadavg.split_once('/')?.1.split(' ').next()?.parse().ok()?;
    let mut processors = 0;
    for range in online.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        processors += last.parse::<u64>().ok()?.checked_sub(first.parse().ok()?)? + 1;
    }
    Some(PER_THREAD.scale(threads, processors))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_grows_with_the_threads_of_each_processor() {
        let loadavg = "0.52 0.58 0.59 3/18000 4711\n";
        assert_eq!(estimate(loadavg, "0-1\n"), Some(Span::secs(18)));
        assert_eq!(estimate(loadavg, "0,2-5,8-102\n"), Some(Span::millis(360)));
        assert_eq!([estimate(loadavg, ""), estimate("", "0")], [None, None]);
    }
}

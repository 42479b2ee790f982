//! A commit waits for the supervisor to read the job's output.

use rustix::event::{PollFd, PollFlags, poll};

use super::*;

fn await_request(requests: &FlushRequests) {
    assert_eq!(poll(&mut [PollFd::new(requests, PollFlags::IN)], None), Ok(1));
}

#[test]
fn a_commit_enters_the_queue_after_each_ranks_supervisor_has_been_asked() {
    let (spool, _folder) = spool(false);
    let requests = [0, 1].map(|rank| spool.flush_requests(rank).unwrap());
    save(&spool, 1);
    std::thread::scope(|scope| {
        for rank in 0..2 {
            let spool = &spool;
            scope.spawn(move || spool.commit(&Commit { rank, ranks: 2, ..ALONE }).unwrap());
        }
        for requests in requests.iter().rev() {
            await_request(requests);
            assert_eq!(spool.next(0).unwrap(), None);
            requests.answer(1);
        }
    });
    assert_eq!(drain(&spool), [(1, true, 1)]);
    assert_eq!(requests.map(|requests| requests.count()), [0, 0]);
}

#[test]
fn a_supervisor_that_is_blocked_or_gone_costs_no_snapshot() {
    let (spool, _folder) = spool(false);
    let requests = spool.flush_requests(0).unwrap();
    save(&spool, 1);
    spool.commit(&Commit { patience: Span::millis(100), ..ALONE }).unwrap();
    assert_eq!(requests.count(), 1);
    drop(requests);
    let requests = spool.flush_requests(0).unwrap();
    save(&spool, 2);
    std::thread::scope(|scope| {
        scope.spawn(|| spool.commit(&ALONE).unwrap());
        await_request(&requests);
        drop(requests);
    });
    assert_eq!(drain(&spool), [(1, true, 1), (2, true, 2)]);
}

#[test]
fn a_file_in_the_place_of_the_fifo_is_left_alone() {
    let (spool, _folder) = spool(false);
    let path = spool.shared().join("spool/flush-0");
    write(path.clone(), "mine");
    assert!(spool.flush_requests(0).is_err());
    save(&spool, 1);
    spool.commit(&ALONE).unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), "mine");
}

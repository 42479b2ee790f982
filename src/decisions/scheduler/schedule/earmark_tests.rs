//! Tests preemption in two phases: what an earmark holds, and when its victims are stopped.

use super::super::Config;
use super::super::tests::{all, ask, at, granted, nodes, sent_away};
use super::*;

type S = Scheduler<u32>;

/// One node of 8 GPUs on which preemptible attempts 1, 2, ... of these sizes run.
fn running(sizes: &[u32]) -> S {
    let mut s = S::new(&nodes(1, 8), Config::default());
    for (key, gpus) in (1..).zip(sizes) {
        s.join(key, Request { priority: 20, preemptible: true, ..ask(&s, 1, *gpus, None) }, at(0));
        assert_eq!(granted(&s.decide(at(0), &all)), [key]);
    }
    s
}

fn group(s: &mut S, key: u32, gpus: u32, token: bool) -> Vec<Decision<u32>> {
    s.join(key, Request { priority: 80, earmark: true, token, ..ask(s, 1, gpus, None) }, at(1));
    s.decide_one(key, at(1), &all)
}

#[test]
fn an_earmark_stops_nobody_until_the_token_comes() {
    let mut s = running(&[6]);
    assert!(group(&mut s, 10, 8, false).is_empty());
    assert!(s.is_earmarked(&10, at(1)));
    // Even a more urgent request gets neither the two free GPUs nor the victim.
    s.join(20, Request { priority: 100, token: true, ..ask(&s, 1, 2, None) }, at(1));
    assert!(s.decide(at(1), &all).is_empty());
    assert_eq!(sent_away(&group(&mut s, 10, 8, true)), [1]);
    assert!(s.decide(at(2), &all).is_empty(), "the victim is told once, and is still there");
    s.end(&1, at(3));
    assert_eq!(granted(&s.decide(at(3), &all)), [10]);
    s.end(&10, at(4));
    assert_eq!(s.books().nodes(), running(&[]).books().nodes());
}

#[test]
fn a_withdrawn_earmark_leaves_the_books_as_they_were() {
    let mut s = running(&[6]);
    group(&mut s, 10, 8, false);
    assert_eq!(s.books().free_milli(), 0);
    // Neither new books nor a grant that becomes an attempt disturb it.
    s.renew(&nodes(1, 8), &[], &Default::default());
    let victim = s.running()[&1].clone();
    s.start(1, victim.request, victim.shares, at(1));
    assert!(s.decide(at(1), &all).is_empty());
    assert_eq!((s.books().free_milli(), s.is_earmarked(&10, at(1))), (0, true));
    s.leave(&10);
    assert_eq!(s.books().nodes(), running(&[6]).books().nodes());
    // The same when its coordinator is lost.
    group(&mut s, 10, 8, false);
    s.decide(at(2), &|key| *key != 10);
    assert_eq!(s.books().nodes(), running(&[6]).books().nodes());
}

#[test]
fn two_groups_share_a_victim_but_never_its_gpus() {
    let mut s = running(&[8]);
    for key in [10, 11, 12] {
        assert!(group(&mut s, key, 4, false).is_empty());
    }
    assert_eq!([10, 11, 12].map(|key| s.is_earmarked(&key, at(1))), [true, true, false]);
    s.leave(&12);
    // Without the first, the second needs the victim for itself.
    s.leave(&10);
    s.decide(at(1), &all);
    assert!(s.is_earmarked(&11, at(1)));
    group(&mut s, 10, 4, true);
    assert_eq!(sent_away(&group(&mut s, 11, 4, true)), [1]);
    s.end(&1, at(2));
    assert_eq!(granted(&s.decide(at(2), &all)), [11, 10]);
    assert_ne!(s.running()[&10].shares, s.running()[&11].shares);
}

#[test]
fn a_victim_that_ends_by_itself_needs_no_token() {
    let mut s = running(&[4, 4]);
    group(&mut s, 10, 8, false);
    s.end(&1, at(2));
    s.join(20, ask(&s, 1, 1, Some(1)), at(2));
    assert!(s.decide(at(2), &all).is_empty());
    s.end(&2, at(3));
    assert_eq!(granted(&s.decide(at(3), &all)), [10]);
}

#[test]
fn an_overdue_victim_ends_the_assurance() {
    let mut s = running(&[8]);
    assert_eq!(sent_away(&group(&mut s, 10, 8, true)), [1]);
    assert!(s.is_earmarked(&10, at(1 + 30 + 180)));
    assert!(!s.is_earmarked(&10, at(2 + 30 + 180)));
}

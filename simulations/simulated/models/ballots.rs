//! Ballots as the models number them, from 1.

use super::production::fast_right;

/// Its place in an array with an entry for each ballot.
pub fn at(ballot: u8) -> usize {
    usize::from(ballot) - 1
}

/// Needs no prepare: the fresh create, and fast rights. Gives the ballot that it builds on.
pub fn unprepared(ballot: u8) -> Option<u8> {
    match ballot {
        1 => Some(0),
        b => (1..b).find(|before| fast_right(*before) == b),
    }
}

/// `base` says what each ballot's proposal was made on.
pub fn descends(base: &[u8], mut from: u8, of: u8) -> bool {
    while from > of {
        from = base[at(from)];
    }
    from == of
}

//! Keeps a job's output from controlling the reader's terminal, for example its title or clipboard.

const ESCAPE: u8 = 0x1b;

/// Keeps the escape sequences for colours and progress bars, and disarms all others.
pub fn disarm(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    loop {
        rest = match rest {
            [] => return out,
            [ESCAPE, after @ ..] if is_harmless(after) => {
                out.push(ESCAPE);
                after
            }
            // The other patterns are C1 control characters and bidirectional overrides in UTF-8.
            [ESCAPE, after @ ..]
            | [0xc2, 0x80..=0x9f, after @ ..]
            | [0xe2, 0x80, 0xad | 0xae, after @ ..] => {
                out.extend_from_slice("\u{fffd}".as_bytes());
                after
            }
            [byte, after @ ..] => {
                out.push(*byte);
                after
            }
        };
    }
}

/// Whether what follows an escape sets a colour, erases a line, moves the cursor up or sideways, or shows or hides it.
fn is_harmless(after: &[u8]) -> bool {
    let Some(sequence) = after.strip_prefix(b"[") else { return false };
    let last = sequence.iter().take(64).find(|byte| !matches!(byte, b'0'..=b'9' | b';' | b':'));
    matches!(last, Some(b'm' | b'K' | b'A' | b'G')) || matches!(sequence, [b'?', b'2', b'5', b'h' | b'l', ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_and_progress_bars_pass_and_titles_do_not() {
        let bar = "\x1b[?25l\x1b[1;32m50 %\x1b[0m é\r\x1b[A\x1b[2K\n";
        assert_eq!(disarm(bar.as_bytes()), bar.as_bytes());
        assert_eq!(disarm("a\u{202e}b".as_bytes()), "a\u{fffd}b".as_bytes());
        let rude = disarm("\x1b]0;title\x07\x1b[6n\u{9d}52\x1b".as_bytes());
        assert_eq!(String::from_utf8_lossy(&rude), "\u{fffd}]0;title\x07\u{fffd}[6n\u{fffd}52\u{fffd}");
    }
}

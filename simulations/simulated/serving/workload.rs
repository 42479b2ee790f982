//! Requests: read from a trace, or generated.

use std::f64::consts::TAU;

use starling_base::{Instant, Rng, Span};

/// The mesh has six clusters. Each two of them form a region.
pub const CLUSTERS: usize = 6;

/// The round trip between two clusters.
pub fn rtt(from: usize, to: usize) -> Span {
    const BETWEEN_REGIONS: [[u64; 3]; 3] = [[4, 80, 200], [80, 4, 130], [200, 130, 4]];
    Span::millis(if from == to { 0 } else { BETWEEN_REGIONS[from / 2][to / 2] })
}

pub fn at(seconds: u64) -> Instant {
    Instant(0) + Span::secs(seconds)
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Request {
    pub at: Instant,
    /// The cluster whose peer takes it.
    pub entry: usize,
    /// The time from getting a slot to the first token, and to the last.
    pub prefill: Span,
    pub hold: Span,
    pub conversation: Option<u64>,
}

impl Request {
    /// A replica takes 20 ms, 0.1 ms for each token of the prompt, and 25 ms for each token of the answer.
    fn new(at: Instant, entry: usize, prompt: u64, answer: u64) -> Self {
        let prefill = Span::millis(20) + Span(prompt * 100);
        Self { at, entry, prefill, hold: prefill + Span::millis(answer * 25), conversation: None }
    }
}

/// The mean slot time of a generated request, in seconds.
const MEAN_HOLD: f64 = 5.12;

/// Poisson arrivals that would keep `slots(second, region)` slots busy. Prompts have 1,000 tokens on average and answers
/// 200, both exponentially distributed.
pub fn generate(rng: &mut Rng, from: u64, to: u64, slots: impl Fn(u64, usize) -> f64) -> Vec<Request> {
    let exponential = |rng: &mut Rng, mean: f64| -mean * (1.0 - rng.unit()).ln();
    let mut requests = Vec::new();
    for (second, region) in (from..to).flat_map(|second| (0..3).map(move |region| (second, region))) {
        let mean_gap = MEAN_HOLD / slots(second, region);
        let mut offset = exponential(rng, mean_gap);
        while offset < 1.0 {
            let (prompt, answer) = (exponential(rng, 1_000.0), exponential(rng, 200.0));
            let (when, entry) =
                (at(second) + Span((offset * 1e6) as u64), 2 * region + rng.below(2) as usize);
            requests.push(Request::new(when, entry, prompt as u64, answer as u64));
            offset += exponential(rng, mean_gap);
        }
    }
    requests.sort_by_key(|request| request.at);
    requests
}

/// The slots that a region keeps busy in a day: a sine from 9 at night to 60 at noon. The regions are three hours apart.
pub fn day_and_night(second: u64, region: usize) -> f64 {
    let phase = (second as f64 / 3_600.0 - 3.0 * region as f64) / 24.0;
    34.5 - 25.5 * (TAU * phase).cos()
}

/// Reads Azure's CSV or Mooncake's JSON lines. The traces name no places, so each request enters at a random cluster.
pub fn read_trace(text: &str, rng: &mut Rng) -> Result<Vec<Request>, String> {
    let mut requests = Vec::new();
    for (index, line) in
        text.lines().enumerate().filter(|(_, l)| !l.is_empty() && !l.starts_with("TIMESTAMP"))
    {
        let entry = rng.below(CLUSTERS as u64) as usize;
        let request = if line.starts_with('{') { mooncake(line, entry) } else { azure(line, entry) };
        requests
            .push(request.ok_or(format!("line {} is in neither Azure's nor Mooncake's format", index + 1))?);
    }
    requests.sort_by_key(|request| request.at);
    let (first, last) = match &requests[..] {
        [first, .., last] if first.at < last.at => (first.at, last.at),
        _ => return Err("a trace needs requests at two different times".into()),
    };
    if last.since(first) > Span::secs(7 * 86_400) {
        return Err("a trace may cover at most a week".into());
    }
    Ok(retimed(&requests, |at| Instant(at.since(first).0)))
}

fn azure(line: &str, entry: usize) -> Option<Request> {
    let [time, prompt, answer] = line.split(',').collect::<Vec<_>>()[..] else { return None };
    let (whole, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let wall = starling_model::timestamp::parse(&format!("{}Z", whole.replace(' ', "T")))?;
    let fraction: f64 = format!("0.{fraction}").parse().ok()?;
    let tokens = |text: &str| text.trim().parse::<u32>().ok().map(u64::from);
    Some(Request::new(
        Instant(wall.0 * 1_000) + Span((fraction * 1e6) as u64),
        entry,
        tokens(prompt)?,
        tokens(answer)?,
    ))
}

fn mooncake(line: &str, entry: usize) -> Option<Request> {
    let value: serde_json::Value = serde_json::from_str(line).ok()?;
    let number = |key: &str| value[key].as_u64().filter(|number| *number <= u64::from(u32::MAX));
    let at = Instant(number("timestamp")? * 1_000);
    let request = Request::new(at, entry, number("input_length")?, number("output_length")?);
    // The first block is the system prompt, which all share.
    Some(Request { conversation: value["hash_ids"][1].as_u64(), ..request })
}

pub fn retimed(requests: &[Request], time: impl Fn(Instant) -> Instant) -> Vec<Request> {
    requests.iter().map(|request| Request { at: time(request.at), ..*request }).collect()
}

/// The 99th percentile.
pub fn p99(mut spans: Vec<Span>) -> Span {
    let Some(index) = (spans.len() * 99).div_ceil(100).checked_sub(1) else { return Span::ZERO };
    *spans.select_nth_unstable(index).1
}

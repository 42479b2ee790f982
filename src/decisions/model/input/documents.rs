//! Splits a YAML file into its documents.

/// Each document that is not empty, with the number of lines before it.
pub fn documents(text: &str) -> Vec<(usize, String)> {
    // `---` at the start of a line ends a document, whatever stands before it.
    let mut parts: Vec<(usize, Vec<&str>)> = vec![(0, Vec::new())];
    for (at, line) in text.lines().enumerate() {
        let marker =
            line.strip_prefix("---").is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t']));
        if marker {
            parts.push((at, Vec::new()));
        }
        if let Some((_, lines)) = parts.last_mut() {
            lines.push(line);
        }
    }
    let blank = |l: &&str| matches!(l.trim(), "" | "---") || l.trim_start().starts_with('#');
    parts.retain(|(_, lines)| !lines.iter().all(blank));
    parts.into_iter().map(|(before, lines)| (before, lines.join("\n") + "\n")).collect()
}

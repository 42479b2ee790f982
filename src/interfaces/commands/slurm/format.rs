//! Implements the `-o` format of `squeue` and `sinfo`, `%[[.]WIDTH]LETTER`.

use starling_base::JobId;

/// The widest column. Snakemake asks for 256.
pub const WIDTH_MAX: usize = 1_024;

/// A format's letter, with its heading and what it shows.
pub type Letter<F> = (char, &'static str, F);

enum Part<F> {
    Text(String),
    Column { field: F, heading: &'static str, width: usize, right: bool },
}

/// A parsed format whose columns show fields of the type `F`.
pub struct Format<F>(Vec<Part<F>>);

/// Pads or cuts a text to a width, where 0 means any. A job number is never cut, because a part of one names no job.
pub fn fill(text: &str, width: usize, right: bool) -> String {
    let is_number = text.split('_').next().and_then(JobId::prefix_of_number).is_some();
    match (width == 0 || is_number, right) {
        (true, true) => format!("{text:>width$}"),
        (true, false) => format!("{text:<width$}"),
        (false, true) => format!("{text:>width$.width$}"),
        (false, false) => format!("{text:<width$.width$}"),
    }
}

impl<F: Copy> Format<F> {
    /// The error names what is not among `letters`.
    pub fn read(text: &str, letters: &[Letter<F>]) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut chars = text.chars().peekable();
        while let Some(c) = chars.next() {
            if c != '%' || chars.next_if_eq(&'%').is_some() {
                match parts.last_mut() {
                    Some(Part::Text(text)) => text.push(c),
                    _ => parts.push(Part::Text(c.to_string())),
                }
                continue;
            }
            let right = chars.next_if_eq(&'.').is_some();
            let digits: String = std::iter::from_fn(|| chars.next_if(char::is_ascii_digit)).collect();
            let width = format!("0{digits}").parse().ok().filter(|width| *width <= WIDTH_MAX);
            let width = width.ok_or(format!("%{digits}: a column is at most {WIDTH_MAX} wide"))?;
            let letter = chars.next().ok_or("the format ends with %")?;
            let Some(&(_, heading, field)) = letters.iter().find(|known| known.0 == letter) else {
                let all: String = letters.iter().map(|known| format!(" %{}", known.0)).collect();
                return Err(format!("%{letter} is not supported; the supported fields are:{all}"));
            };
            parts.push(Part::Column { field, heading, width, right });
        }
        Ok(Self(parts))
    }

    /// The fields of its columns.
    pub fn fields(&self) -> impl Iterator<Item = F> {
        self.0.iter().filter_map(|part| match part {
            Part::Column { field, .. } => Some(*field),
            Part::Text(_) => None,
        })
    }

    fn render(&self, cell: impl Fn(F, &'static str) -> String) -> String {
        let text = |part: &Part<F>| match part {
            Part::Text(text) => text.clone(),
            Part::Column { field, heading, width, right } => fill(&cell(*field, heading), *width, *right),
        };
        self.0.iter().map(text).collect::<String>().trim_end().to_owned() + "\n"
    }

    /// The line of headings.
    pub fn header(&self) -> String {
        self.render(|_, heading| heading.to_owned())
    }

    /// A line of values.
    pub fn line(&self, value: impl Fn(F) -> String) -> String {
        self.render(|field, _| value(field))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn widths_sides_and_what_has_no_meaning() {
        let letters = [('i', "JOBID", ()), ('t', "ST", ()), ('P', "PARTITION", ())];
        let render = |text: &str| Format::read(text, &letters).map(|format| format.header());
        assert_eq!(render("%.8i|%-5t").err().map(|e| e.contains("%-")), Some(true), "no letter");
        assert_eq!(render("%.8i|%5t|%t 100%%"), Ok("   JOBID|ST   |ST 100%\n".into()));
        assert_eq!(render("%3P"), Ok("PAR\n".into()), "cut as Slurm cuts it");
        for bad in ["%Z", "%", "%.", "%9999i"] {
            assert!(render(bad).is_err(), "{bad}");
        }
        assert_eq!(fill("100000000000007_12", 10, true), "100000000000007_12");
    }
}

//! Reads the parameters of a sweep from a shell script that the Python package has generated (`_script.py`). Its
//! releases have no other form, and it still writes one for peers that lack the key `sweep`.

use starling_base::text::shell_quoted;

use super::Parameters;
use super::placeholders::is_plain;

/// Parameters that vary together. A job has the row `index / stride % rows.len()`.
struct Axis {
    stride: u32,
    /// Each value with its parameter's position.
    rows: Vec<Vec<(usize, String)>>,
}

/// The parameters of an array's jobs.
#[derive(Default)]
pub struct GeneratedScript {
    /// The names of the parameters.
    pub names: Vec<String>,
    axes: Vec<Axis>,
    command: String,
}

impl GeneratedScript {
    /// None for any other script.
    pub fn read(script: &str) -> Option<Self> {
        let mut names = Vec::new();
        let mut rest = script;
        if let Some(named) = script.strip_prefix("# parameters: ") {
            let (list, after) = named.split_once('\n')?;
            names = serde_json::from_str::<Vec<String>>(list).ok()?;
            rest = after;
        }
        let mut axes = Vec::new();
        while let Some(case) = rest.strip_prefix("case $((STARLING_ARRAY_INDEX / ") {
            let (stride, after) = case.split_once(" % ")?;
            let (count, after) = after.split_once(")) in\n")?;
            rest = after;
            let rows = (0..count.parse::<usize>().ok()?).map(|n| row(n, &mut rest)).collect::<Option<_>>()?;
            axes.push(Axis { stride: stride.parse().ok()?, rows });
            rest = rest.strip_prefix("esac\n")?;
        }
        let count: usize = axes.iter().filter_map(|axis| axis.rows.first()).map(Vec::len).sum();
        // Earlier releases of the package wrote no names.
        names.extend((names.len()..count).map(|n| format!("parameter {}", n + 1)));
        let command = rest.strip_prefix("exec ")?.into();
        (count > 0).then_some(Self { names, axes, command })
    }

    /// The value of the parameter at this position, for the job with this index.
    pub fn value(&self, index: u32, position: usize) -> Option<&str> {
        let rows = self.axes.iter().filter_map(|axis| {
            axis.rows.get((index.checked_div(axis.stride)? as usize).checked_rem(axis.rows.len())?)
        });
        rows.flatten().find(|(own, _)| *own == position).map(|(_, value)| value.as_str())
    }

    /// The parameters of the job with this index.
    pub fn trial(&self, index: u32) -> Parameters {
        let mut parameters = Parameters::new();
        for (position, name) in self.names.iter().take(super::PARAMETERS_MAX).enumerate() {
            parameters.extend(self.value(index, position).map(|value| (name.clone(), value.to_owned())));
        }
        parameters
    }

    /// The command of one job, or with `{name}` for each parameter. It stops soon after `bytes_max`.
    pub fn command(&self, index: Option<u32>, bytes_max: usize) -> String {
        let mut out = String::new();
        let mut rest = self.command.as_str();
        while let Some((before, after)) = rest.split_once("\"$_")
            && out.len() <= bytes_max
        {
            let word = after.split_once('"').and_then(|(position, tail)| {
                let position: usize = position.parse().ok()?;
                let value = index.and_then(|index| self.value(index, position)).map(shell_word);
                Some((value.or_else(|| Some(format!("{{{}}}", self.names.get(position)?)))?, tail))
            });
            let (word, tail) = word.unwrap_or_else(|| ("\"$_".into(), after));
            out.extend([before, word.as_str()]);
            rest = tail;
        }
        out + rest
    }
}

fn shell_word(text: &str) -> String {
    if !text.is_empty() && is_plain(text) { text.into() } else { shell_quoted(text) }
}

/// Reads a line such as `3) _0=0.1 _1='a b';;`.
fn row(number: usize, rest: &mut &str) -> Option<Vec<(usize, String)>> {
    let mut text = rest.strip_prefix(format!("{number})").as_str())?;
    let mut values = Vec::new();
    while let Some(assignment) = text.strip_prefix(" _") {
        let (position, after) = assignment.split_once('=')?;
        let mut value = String::new();
        text = after;
        while !text.starts_with([' ', ';']) {
            let (piece, tail) = match text.chars().next()? {
                quote @ ('\'' | '"') => text[1..].split_once(quote)?,
                _ => text.split_at(text.find([' ', ';', '\'', '"'])?),
            };
            value += piece;
            text = tail;
        }
        values.push((position.parse().ok()?, value));
    }
    *rest = text.strip_prefix(";;\n")?;
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = "case $((STARLING_ARRAY_INDEX / 2 % 2)) in\n0) _0=0.1;;\n1) _0=1e-05;;\nesac\n\
        case $((STARLING_ARRAY_INDEX / 1 % 2)) in\n0) _1='it'\"'\"'s;;\n' _2='';;\n1) _1=b _2=c;;\nesac\n\
        exec python train.py --lr=\"$_0\" \"$_1\" \"$_2\"";

    #[test]
    fn a_sweep_is_read_with_or_without_names_and_other_scripts_are_not() {
        let named = GeneratedScript::read(&format!("# parameters: [\"lr\", \"a\", \"b\"]\n{SCRIPT}"))
            .expect("a sweep");
        assert_eq!([0, 1, 2].map(|position| named.value(2, position)), ["1e-05", "it's;;\n", ""].map(Some));
        assert_eq!(named.command(None, 99), "python train.py --lr={lr} {a} {b}");
        assert_eq!(named.command(Some(1), 99), "python train.py --lr=0.1 b c");
        assert_eq!(GeneratedScript::read(SCRIPT).expect("a sweep").names[2], "parameter 3");
        assert_eq!(GeneratedScript::read(&SCRIPT.replace("/ 2", "/ 0")).expect("a sweep").value(1, 0), None);
        for other in ["exec x", &SCRIPT[..110], &SCRIPT.replace("2 % 2", "2 % 99999999999")] {
            assert!(GeneratedScript::read(other).is_none(), "{other}");
        }
    }
}

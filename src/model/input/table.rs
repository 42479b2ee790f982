//! Reads tables as programs and spreadsheets export them: with any usual separator, title rows above the header, and
//! numbers with a decimal point or comma.

/// The separators that are tried, in order of preference.
const SEPARATORS: [u8; 4] = *b",;\t|";
/// The header must be among this many first lines.
pub const HEADER_LINES_MAX: usize = 100;
/// Columns beyond this many are ignored.
const COLUMNS_MAX: usize = 256;

/// A table whose header has been found.
#[derive(Debug)]
pub struct Table<'a> {
    /// The columns' names, in lower case and with `_` for spaces and hyphens.
    pub names: Vec<String>,
    /// The number of cells in the header.
    width: usize,
    separator: u8,
    /// The text below the header, and the number of lines above that text.
    body: (&'a str, u64),
}

/// A row that is not empty.
#[derive(Debug)]
pub struct Row {
    /// Its line in the file, from 1.
    pub line: u64,
    /// Whether it has values beyond the last column, so that its cells may have shifted.
    pub overflows: bool,
    cells: csv::StringRecord,
}

impl Row {
    /// A cell without surrounding spaces.
    pub fn get(&self, column: usize) -> Option<&str> {
        self.cells.get(column).map(clean)
    }
}

/// The CSV parser keeps quotes that follow a space.
fn clean(cell: &str) -> &str {
    let cell = cell.trim();
    cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(cell)
}

fn records(text: &str, separator: u8) -> impl Iterator<Item = csv::StringRecord> {
    let mut builder = csv::ReaderBuilder::new();
    builder.has_headers(false).flexible(true).delimiter(separator);
    // Reading cannot fail, because the text is valid UTF-8 in memory and rows may have any length.
    builder.from_reader(text.as_bytes()).into_records().map_while(Result::ok)
}

impl<'a> Table<'a> {
    /// Takes as the header the first line that has the most `known` column names, with the separator that shows them.
    pub fn find(text: &'a str, known: &[&str]) -> Self {
        let mut best = Self { names: Vec::new(), width: 0, separator: b',', body: ("", 0) };
        let (mut most, mut end) = (None, 0);
        for (index, line) in text.split_inclusive('\n').take(HEADER_LINES_MAX).enumerate() {
            end += line.len();
            for separator in SEPARATORS {
                let Some(cells) = records(line, separator).next() else { continue };
                let name = |cell| clean(cell).to_lowercase().replace([' ', '-', '\u{a0}'], "_");
                let names: Vec<String> = cells.iter().take(COLUMNS_MAX).map(name).collect();
                let count =
                    Some(known.iter().filter(|known| names.iter().any(|name| name == *known)).count());
                if count > most {
                    most = count;
                    best =
                        Self { names, width: cells.len(), separator, body: (&text[end..], index as u64 + 1) };
                }
            }
        }
        best
    }

    /// The column with the first of these names that the table has.
    pub fn column(&self, names: &[&str]) -> Option<usize> {
        names.iter().find_map(|wanted| self.names.iter().position(|name| name == wanted))
    }

    /// The rows below the header. A quote that is never closed is an error, because it would swallow the following rows.
    pub fn rows(&self) -> impl Iterator<Item = Result<Row, String>> {
        let ((body, above), width) = (self.body, self.width);
        let mut all = records(body, self.separator).peekable();
        let rows = std::iter::from_fn(move || {
            let cells = all.next()?;
            let position = cells.position()?;
            let rest = body.get(usize::try_from(position.byte()).ok()?..)?;
            // The parser places a record at the empty lines before it.
            let line =
                above + position.line() + rest.bytes().take_while(|byte| *byte == b'\n').count() as u64;
            if all.peek().is_none() && rest.trim().contains('\n') && rest.matches('"').count() % 2 == 1 {
                return Some(Err(format!("line {line}: a quote is not closed")));
            }
            let overflows = cells.iter().skip(width).any(|cell| !clean(cell).is_empty());
            Some(Ok(Row { line, overflows, cells }))
        });
        rows.filter(|row| !matches!(row, Ok(row) if row.cells.iter().all(|cell| clean(cell).is_empty())))
    }

    /// Learns from these columns how the table writes its numbers.
    pub fn numbers(&self, columns: &[usize]) -> Numbers {
        let (mut point, mut comma) = (false, false);
        for row in self.rows().flatten() {
            for cell in columns.iter().filter_map(|column| row.get(*column)) {
                match (with_mark(cell, '.'), with_mark(cell, ',')) {
                    (Some(_), None) => point = true,
                    (None, Some(_)) => comma = true,
                    _ => {}
                }
            }
        }
        let mark = (point != comma).then_some(if point { '.' } else { ',' });
        Numbers { mark, expects_point: self.separator != b';' }
    }
}

/// How a table writes its numbers.
#[derive(Debug, Clone, Copy)]
pub struct Numbers {
    /// The decimal mark, if the table's unambiguous numbers agree on one.
    mark: Option<char>,
    /// Spreadsheets separate cells with semicolons where the decimal mark is a comma.
    expects_point: bool,
}

impl Numbers {
    /// A cell's number, or `None` if it holds something else. The error explains a number with two meanings.
    pub fn read(self, cell: &str) -> Result<Option<f64>, String> {
        match (with_mark(cell, '.'), with_mark(cell, ','), self.mark) {
            (Some(_), Some(comma), Some(',')) => Ok(Some(comma)),
            (Some(point), Some(comma), None)
                if point != comma && !point.is_nan() && !(self.expects_point && cell.contains('.')) =>
            {
                Err(format!(
                    "{cell} may mean {point} or {comma}; export the table with commas between cells, a decimal \
                     point and no thousands separator"
                ))
            }
            (point, comma, _) => Ok(point.or(comma)),
        }
    }
}

/// The number that a cell holds if this is the decimal mark. The other mark, or a space, may separate thousands.
fn with_mark(cell: &str, mark: char) -> Option<f64> {
    let separates = |c: char| c != mark && matches!(c, '.' | ',' | ' ' | '\u{a0}' | '\u{202f}' | '\'');
    let (whole, fraction) = cell.split_once(mark).unwrap_or((cell, ""));
    if whole.contains(separates) {
        let mut groups = whole.split(separates);
        let first = groups.next()?;
        if !(1..=3).contains(&first.len()) || first.starts_with('0') || groups.any(|group| group.len() != 3) {
            return None;
        }
    } else if whole.len() == cell.len() {
        return cell.parse().ok();
    }
    format!("{}.{fraction}", whole.replace(separates, "")).parse().ok()
}

//! Finds the header and the rows in a CSV file, as spreadsheets save it and people type it.

use std::collections::BTreeMap;

use csv::{ReaderBuilder, StringRecord};

use super::column::ColumnType;

const MAX_ROWS: usize = 250_000;
const MAX_COLUMNS: usize = 100;
const MAX_ROW_BYTES: usize = 16 << 10;
/// Of two that fit equally well the later wins, because values contain the earlier more often.
const DELIMITERS: [u8; 4] = [b',', b'|', b';', b'\t'];
/// Rows that decide the delimiter and the header.
const SAMPLE_ROWS: usize = 100;
/// A cell with more words is a sentence.
const MAX_NAME_WORDS: usize = 3;
/// Follows the text as a row of its own, unless an open quote swallows it. No file contains it.
const END_MARK: &str = "\u{1}";

/// What is wrong with a file.
pub(super) struct Problem {
    pub(super) line: usize,
    pub(super) message: String,
}

fn problem<T>(line: usize, message: impl Into<String>) -> Result<T, Problem> {
    Err(Problem { line, message: message.into() })
}

/// A row with at least one value.
pub(super) struct Row {
    pub(super) line: usize,
    record: StringRecord,
}

impl Row {
    /// After a space, the parser takes quotes for a part of the value.
    pub(super) fn cell(&self, index: usize) -> &str {
        let written = self.record.get(index).unwrap_or_default();
        let cell = written.trim();
        let unquoted = cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        unquoted.filter(|_| written.starts_with(' ')).map_or(cell, str::trim)
    }

    /// Returns the positions of the cells that have a value.
    fn filled(&self) -> impl DoubleEndedIterator<Item = usize> {
        (0..self.record.len()).filter(|index| !self.cell(*index).is_empty())
    }

    fn last_line(&self) -> usize {
        self.line + self.record.as_slice().matches('\n').count()
    }

    /// Counts the cells up to the last value.
    fn width(&self) -> usize {
        self.filled().next_back().map_or(0, |last| last + 1)
    }
}

pub(super) struct Sheet {
    /// The position and the SQL name of each column.
    pub(super) columns: Vec<(usize, String)>,
    pub(super) rows: Vec<Row>,
    /// Spreadsheets use another delimiter where a comma is the decimal sign.
    pub(super) has_decimal_commas: bool,
}

impl Sheet {
    pub(super) fn read(text: &str) -> Result<Self, Problem> {
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
        // The end-of-file character of DOS.
        let text = text.trim_end_matches(['\u{1a}', '\n']);
        if let Some(at) = text.find(|c: char| c.is_ascii_control() && !matches!(c, '\t' | '\n')) {
            let message = "the file has a control character; save it as CSV UTF-8";
            return problem(text[..at].split('\n').count(), message);
        }
        // Excel's line that names the delimiter becomes an empty one.
        let text = text
            .strip_prefix("sep=")
            .and_then(|rest| rest.get(1..))
            .filter(|rest| rest.starts_with('\n'))
            .unwrap_or(text);
        let text = format!("{text}\n{END_MARK}");

        let fitting_rows = |delimiter: &u8| {
            let lengths = rows(&text, *delimiter).take(SAMPLE_ROWS).map(|row| row.record.len());
            most_common(lengths.filter(|length| *length > 1)).map(|(_, count)| count)
        };
        let best = DELIMITERS.into_iter().max_by_key(fitting_rows);
        let delimiter = best.filter(|best| fitting_rows(best).is_some()).unwrap_or(b',');
        let mut all: Vec<_> = rows(&text, delimiter).take(MAX_ROWS + SAMPLE_ROWS).collect();
        if all.len() < MAX_ROWS + SAMPLE_ROWS
            && let Some(last) = all.pop().filter(|last| last.cell(0) != END_MARK)
        {
            return problem(last.line, "a quote is not closed; the file may be cut short");
        }
        all.drain(..count_titles(&all));
        while is_wide_title(&all)? {
            all.remove(0);
        }
        if all.is_empty() {
            return problem(1, "the file is empty; its first row must name the columns");
        }

        let header = all.remove(0);
        if let Some(excess) = all.get(MAX_ROWS) {
            return problem(excess.line, format!("the file has more than {MAX_ROWS} rows"));
        }
        let columns = column_names(&header)?;
        // Joined exports repeat their header.
        all.retain(|row| columns.len() == 1 || row.record != header.record);
        all.iter().try_for_each(|row| check_row(row, &header))?;
        Ok(Self { columns, rows: all, has_decimal_commas: delimiter != b',' })
    }
}

fn rows(text: &str, delimiter: u8) -> impl Iterator<Item = Row> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).flexible(true);
    // Reading valid UTF-8 from memory cannot fail.
    let records = builder.from_reader(text.as_bytes()).into_records().map_while(Result::ok);
    let rows = records.map(move |record| {
        let start = record.position().map_or(0, csv::Position::byte);
        let line = record.position().map_or(1, csv::Position::line);
        // The position precedes the empty lines that the parser has skipped.
        let rest = text.get(usize::try_from(start).unwrap_or_default()..).unwrap_or_default();
        let skipped = rest.len() - rest.trim_start_matches('\n').len();
        Row { line: usize::try_from(line).unwrap_or_default() + skipped, record }
    });
    rows.filter(|row| row.width() > 0)
}

/// Returns the most common number, or the largest of those, with its count.
fn most_common(numbers: impl Iterator<Item = usize>) -> Option<(usize, usize)> {
    let mut counts = BTreeMap::new();
    for number in numbers {
        *counts.entry(number).or_insert(0) += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count)
}

/// Counts the rows above the header that have fewer cells than the table.
fn count_titles(rows: &[Row]) -> usize {
    let sample = || rows.iter().take(SAMPLE_ROWS);
    let usual = |measure: fn(&Row) -> usize| {
        most_common(sample().map(measure)).map_or(0, |(number, _)| number)
    };
    let length = usual(|row| row.record.len());
    let width = usual(Row::width);
    let is_header = |row: &Row| length > 1 && row.filled().count() > 1 && row.width() >= width;
    let titles = sample().position(is_header).unwrap_or(0);
    // Without an empty line below it, a row of several cells is a header that lacks a name.
    let is_set_apart = titles > 0 && rows[titles - 1].line + 1 < rows[titles].line;
    sample()
        .take(titles)
        .position(|row| !is_set_apart && row.filled().count() > 1)
        .unwrap_or(titles)
}

/// Decides whether the first row is a title, although it has as many cells as a header. Two signs
/// prove that, and one leaves a doubt.
fn is_wide_title(rows: &[Row]) -> Result<bool, Problem> {
    let [first, second, rest @ ..] = &rows[..rows.len().min(SAMPLE_ROWS)] else { return Ok(false) };
    let below = |index: usize| rest.iter().map(move |row| row.cell(index));
    let is_name = |index: usize| {
        let cell = second.cell(index);
        is_text([cell].into_iter()) && below(index).all(|value| value != cell)
    };
    let is_complete = first.filled().all(|index| !second.cell(index).is_empty());
    if !is_complete || !second.filled().all(is_name) || column_names(second).is_err() {
        return Ok(false);
    }

    let is_apart = |upper: &Row, lower: &Row| upper.last_line() + 1 < lower.line;
    let is_spaced = |row: &Row| row.record.iter().skip(1).any(|cell| cell.starts_with(' '));
    let is_single = second.filled().count() == 1;
    let heads_values = second
        .filled()
        .any(|index| below(index).any(|cell| !cell.is_empty()) && !is_text(below(index)));
    // Each sign, whether it leaves a doubt by itself, and what removes it.
    let signs = [
        (
            is_apart(first, second) && rest.first().is_none_or(|third| !is_apart(second, third)),
            true,
            "remove the empty row below it",
        ),
        (is_spaced(first) && !is_spaced(second), true, "remove the spaces between its cells"),
        (first.filled().any(|index| is_prose(first.cell(index))), is_single, "shorten it"),
        (heads_values, is_single, "move the next row down"),
    ];
    let mut found = signs.into_iter().filter(|(is_found, ..)| *is_found);
    match (found.next(), found.next()) {
        (Some(_), Some(_)) => Ok(true),
        (Some((_, true, remedy)), None) => {
            let message = format!(
                "this row may be a title above the header on line {}; delete it, or if it is the \
                 header, {remedy}",
                second.line
            );
            problem(first.line, message)
        }
        _ => Ok(false),
    }
}

fn is_text<'a>(cells: impl Iterator<Item = &'a str>) -> bool {
    matches!(ColumnType::of(cells.map(|cell| (0, cell)), false), ColumnType::Text { .. })
}

/// Whether a cell reads like a title or a comment, such as `Exported:` or `Plans 2027`.
fn is_prose(cell: &str) -> bool {
    let is_year = |word: &str| matches!(word.parse::<u16>(), Ok(1990..2100));
    cell.starts_with("# ")
        || cell.ends_with(':')
        || cell.split_whitespace().count() > MAX_NAME_WORDS
        || cell.split(|c: char| !c.is_alphanumeric() && c != '_').any(is_year)
}

/// `Customer ID` becomes `customer_id`.
fn column_names(header: &Row) -> Result<Vec<(usize, String)>, Problem> {
    if header.width() > MAX_COLUMNS {
        return problem(header.line, format!("the file has more than {MAX_COLUMNS} columns"));
    }
    let mut columns: Vec<(usize, String)> = Vec::new();
    for index in header.filled() {
        let written = header.cell(index);
        let words = written.split(|c: char| !c.is_alphanumeric() && c != '_');
        let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
        let mut name = words.join("_").to_lowercase();
        if name.is_empty() {
            name = format!("column_{}", index + 1);
        } else if !name.contains(char::is_alphabetic) {
            let message =
                format!("\"{written}\" is not a name; rename the column, or add a header row");
            return problem(header.line, message);
        }
        if columns.iter().any(|(_, other)| *other == name) {
            return problem(header.line, format!("two columns are named {name}; rename one"));
        }
        columns.push((index, name));
    }
    Ok(columns)
}

fn check_row(row: &Row, header: &Row) -> Result<(), Problem> {
    if row.record.as_slice().len() > MAX_ROW_BYTES {
        return problem(row.line, format!("the row is longer than {MAX_ROW_BYTES} bytes"));
    }
    if let Some(index) = row.filled().find(|index| header.cell(*index).is_empty()) {
        let message = format!(
            "\"{}\" is in column {}, which has no name on line {}; name the column, or quote a \
             value that contains the delimiter",
            row.cell(index),
            index + 1,
            header.line
        );
        return problem(row.line, message);
    }
    if row.record.len() < header.width() {
        let message = format!(
            "the row has {} of the {} columns on line {}; the file may be cut short, or the row \
             is a note to remove",
            row.record.len(),
            header.width(),
            header.line
        );
        return problem(row.line, message);
    }
    Ok(())
}

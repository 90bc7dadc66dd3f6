//! Splits SQL into statements or into the items of a list, and keeps each comment with what it explains.

/// A statement, or an item of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Piece {
    /// Whether an empty line precedes the piece and its comment.
    pub(crate) begins_paragraph: bool,
    /// The comment lines directly above the piece. A comment that is followed by an empty line is dropped.
    pub(crate) above: Vec<String>,
    /// The SQL text, without the separator.
    pub(crate) code: String,
    /// The comment at the end of its last line.
    pub(crate) beside: Option<String>,
}

impl Piece {
    /// Formats the piece as a statement, with its comment.
    pub(crate) fn statement(&self) -> String {
        format!("{}{};\n", lines(&self.above, ""), self.code)
    }
}

/// Writes lines with an indentation.
pub(crate) fn lines(lines: &[String], indentation: &str) -> String {
    lines.iter().map(|line| format!("{indentation}{line}\n")).collect()
}

/// Splits at each separator that is outside of quotes, comments and parentheses.
pub(crate) fn split(mut rest: &str, separator: char) -> Vec<Piece> {
    let mut pieces = Vec::new();
    loop {
        let mut piece = Piece::default();
        while let Some((line, after)) = rest.split_once('\n').filter(|(line, _)| has_no_code(line)) {
            if line.trim().is_empty() {
                piece.above.clear();
                piece.begins_paragraph = true;
            } else {
                piece.above.push(line.trim().to_owned());
            }
            rest = after;
        }
        if has_no_code(rest) && !rest.contains('\n') {
            return pieces;
        }
        let (code, after) = rest.split_at(end_of_code(rest, separator));
        piece.code = code.trim().to_owned();
        rest = after.trim_start_matches(separator);
        let (end_of_line, after) = rest.split_once('\n').unwrap_or((rest, ""));
        if has_no_code(end_of_line) {
            piece.beside = Some(end_of_line.trim().to_owned()).filter(|comment| !comment.is_empty());
            rest = after;
        }
        pieces.push(piece);
    }
}

/// A text in three parts, around its first pair of parentheses.
pub(crate) struct Parenthesized<'a> {
    pub(crate) before: &'a str,
    pub(crate) inside: &'a str,
    pub(crate) after: &'a str,
}

impl<'a> Parenthesized<'a> {
    pub(crate) fn find(code: &'a str) -> Option<Self> {
        let (before, rest) = code.split_once('(')?;
        let mut end = 0;
        while !rest[end..].starts_with(')') {
            end += token_length(&rest[end..]);
        }
        Some(Self { before, inside: &rest[..end], after: &rest[end + 1..] })
    }
}

/// Returns the first word, and what follows it.
pub(crate) fn first_word(code: &str) -> (&str, &str) {
    code.split_once(char::is_whitespace).map_or((code, ""), |(word, rest)| (word, rest.trim_start()))
}

fn has_no_code(line: &str) -> bool {
    line.trim().is_empty() || line.trim().starts_with("--")
}

/// Returns where the code before the next separator ends. Blanks and comments after the code do not count.
fn end_of_code(text: &str, separator: char) -> usize {
    let (mut at, mut end) = (0, 0);
    while at < text.len() && !text[at..].starts_with(separator) {
        let is_code = !text[at..].starts_with(char::is_whitespace) && !text[at..].starts_with("--");
        at += token_length(&text[at..]);
        if is_code {
            end = at;
        }
    }
    end
}

/// Returns the length of the comment, the quoted text, the text in parentheses or the character at the beginning.
fn token_length(text: &str) -> usize {
    let up_to_next = |quote: &str| 2 * quote.len() + text[quote.len()..].find(quote).expect("a quote is not closed");
    if text.starts_with("--") {
        text.find('\n').unwrap_or(text.len())
    } else if text.starts_with("$$") {
        up_to_next("$$")
    } else if text.starts_with(['\'', '"']) {
        up_to_next(&text[..1])
    } else if text.starts_with('(') {
        text.len() - Parenthesized::find(text).unwrap().after.len()
    } else {
        text.chars().next().expect("a parenthesis is not closed").len_utf8()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_in_quotes_comments_and_parentheses_do_not_split() {
        let pieces = split("-- header\n\n-- of a, b\na (1, ')'), -- beside, a\nb $$ , $$ -- beside b\n", ',');
        assert_eq!(pieces.iter().map(|piece| &*piece.code).collect::<Vec<_>>(), ["a (1, ')')", "b $$ , $$"]);
        assert_eq!(pieces[0].above, ["-- of a, b"]);
        assert_eq!(pieces[0].beside.as_deref(), Some("-- beside, a"));
        assert_eq!(pieces[1].beside.as_deref(), Some("-- beside b"));
    }
}

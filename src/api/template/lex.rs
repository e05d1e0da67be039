//! The template lexer: splits input into text and actions (`{{...}}`), and actions into tokens.

/// A template syntax or evaluation error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template: {0}")]
pub struct TemplateError(pub(crate) String);

pub(super) const LEFT_DELIMITER: &str = "{{";
const RIGHT_DELIMITER: &str = "}}";

/// White space that trim markers (`{{- ` and ` -}}`) remove and that separates tokens.
const SPACE: [char; 4] = [' ', '\t', '\r', '\n'];

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Piece {
    Text(String),
    /// The tokens between one pair of delimiters; never a comment.
    Action(Vec<Token>),
}

/// A token inside an action.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    /// `.` alone.
    Dot,
    /// `.Name`.
    Field(String),
    /// `$` or `$name`, without the dollar sign.
    Variable(String),
    /// A keyword or the name of a function.
    Word(String),
    Str(String),
    Int(i64),
    /// A floating-point, imaginary or character constant, whose value `eval` does not compute.
    OtherConstant,
    Declare, // `:=`
    Assign,  // `=`
    Pipe,
    Comma,
    LeftParen,
    RightParen,
    /// Whitespace, which distinguishes `.A .B` from `.A.B`.
    Space,
}

/// Splits a template into its pieces, with trim markers applied.
pub(super) fn split(template: &str) -> Result<Vec<Piece>, TemplateError> {
    let mut pieces = Vec::new();
    let mut rest = template;
    let mut trim_start = false;
    while let Some((text, after)) = rest.split_once(LEFT_DELIMITER) {
        let (after, trim_end) = strip_left_marker(after);
        push_text(&mut pieces, text, trim_start, trim_end);
        (rest, trim_start) = if after.starts_with("/*") {
            skip_comment(after)?
        } else {
            let (tokens, next, trim_next) = lex_action(after)?;
            pieces.push(Piece::Action(tokens));
            (next, trim_next)
        };
    }
    push_text(&mut pieces, rest, trim_start, false);
    Ok(pieces)
}

fn push_text(pieces: &mut Vec<Piece>, mut text: &str, trim_start: bool, trim_end: bool) {
    if trim_start {
        text = text.trim_start_matches(SPACE);
    }
    if trim_end {
        text = text.trim_end_matches(SPACE);
    }
    if !text.is_empty() {
        pieces.push(Piece::Text(text.to_owned()));
    }
}

/// Strips a `- ` trim marker after the left delimiter and returns whether it was present.
fn strip_left_marker(action: &str) -> (&str, bool) {
    match action.strip_prefix('-') {
        Some(rest) if rest.starts_with(SPACE) => (rest.trim_start_matches(SPACE), true),
        _ => (action, false),
    }
}

/// Strips `}}` or ` -}}` from the start. Returns the remainder and whether to trim it.
fn strip_right_delimiter(text: &str) -> Option<(&str, bool)> {
    if let Some(rest) = text.strip_prefix(RIGHT_DELIMITER) {
        return Some((rest, false));
    }
    let marker = text.strip_prefix(SPACE)?.strip_prefix('-')?;
    Some((marker.strip_prefix(RIGHT_DELIMITER)?, true))
}

/// Skips a comment and its closing delimiter. Returns the remaining input and whether to trim it.
fn skip_comment(text: &str) -> Result<(&str, bool), TemplateError> {
    let (_, after) = text
        .split_once("*/")
        .ok_or_else(|| TemplateError("unclosed comment".into()))?;
    strip_right_delimiter(after)
        .ok_or_else(|| TemplateError("comment ends before closing delimiter".into()))
}

/// Lexes an action. Returns its tokens, the remaining input and whether to trim that input.
fn lex_action(action: &str) -> Result<(Vec<Token>, &str, bool), TemplateError> {
    let mut tokens = Vec::new();
    let mut rest = action;
    loop {
        if let Some((next, trim)) = strip_right_delimiter(rest) {
            return Ok((tokens, next, trim));
        }
        let (token, next) = lex_token(rest)?;
        tokens.push(token);
        rest = next;
    }
}

/// Lexes one token. Like the other `lex_` functions, it also returns the remaining input.
fn lex_token(text: &str) -> Result<(Token, &str), TemplateError> {
    for (symbol, token) in [
        (":=", Token::Declare),
        ("=", Token::Assign),
        ("|", Token::Pipe),
        (",", Token::Comma),
        ("(", Token::LeftParen),
        (")", Token::RightParen),
    ] {
        if let Some(rest) = text.strip_prefix(symbol) {
            return Ok((token, rest));
        }
    }

    let Some(first) = text.chars().next() else {
        return Err(TemplateError("unclosed action".into()));
    };
    let after_first = &text[first.len_utf8()..];
    match first {
        c if SPACE.contains(&c) => Ok((Token::Space, skip_spaces(text))),
        '"' => lex_string(after_first),
        '`' => match after_first.split_once('`') {
            Some((raw, rest)) => Ok((Token::Str(raw.to_owned()), rest)),
            None => Err(TemplateError("unterminated raw quoted string".into())),
        },
        '\'' => lex_char(after_first),
        '.' if !after_first.starts_with(|c: char| c.is_ascii_digit()) => {
            let (name, rest) = split_word(after_first);
            let token = if name.is_empty() {
                Token::Dot
            } else {
                Token::Field(name.to_owned())
            };
            check_terminated(token, rest)
        }
        '$' => {
            let (name, rest) = split_word(after_first);
            check_terminated(Token::Variable(name.to_owned()), rest)
        }
        '+' | '-' | '.' | '0'..='9' => lex_number(text),
        c if is_word_char(c) => {
            let (name, rest) = split_word(text);
            check_terminated(Token::Word(name.to_owned()), rest)
        }
        c => Err(unexpected(c)),
    }
}

/// Skips whitespace, except for a space that belongs to a closing trim marker.
fn skip_spaces(text: &str) -> &str {
    let rest = text.trim_start_matches(SPACE);
    let skipped = text.len() - rest.len();
    if rest.starts_with("-}}") && skipped > 1 {
        return &text[skipped - 1..];
    }
    rest
}

fn is_word_char(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

fn split_word(text: &str) -> (&str, &str) {
    let end = text.find(|c| !is_word_char(c)).unwrap_or(text.len());
    text.split_at(end)
}

/// Checks that an identifier is followed by a valid terminator.
fn check_terminated(token: Token, rest: &str) -> Result<(Token, &str), TemplateError> {
    match rest.chars().next() {
        None => Err(TemplateError("unclosed action".into())),
        Some(c)
            if SPACE.contains(&c) || ".,|:)(=".contains(c) || rest.starts_with(RIGHT_DELIMITER) =>
        {
            Ok((token, rest))
        }
        Some(c) => Err(unexpected(c)),
    }
}

fn unexpected(c: char) -> TemplateError {
    TemplateError(format!("unexpected character {c:?} in an action"))
}

fn lex_number(text: &str) -> Result<(Token, &str), TemplateError> {
    let body = text.trim_start_matches(['+', '-']);
    let sign_len = text.len() - body.len();
    let end = body
        .find(|c| !is_word_char(c) && c != '.')
        .unwrap_or(body.len());
    let (number, rest) = text.split_at(sign_len + end);
    let syntax_error = || TemplateError(format!("bad number syntax: {number:?}"));
    if sign_len > 1 {
        return Err(syntax_error());
    }

    let normalized = number.replace('_', "").to_ascii_lowercase();
    if let Some(value) = parse_integer(&normalized) {
        return Ok((Token::Int(value), rest));
    }

    let without_imaginary_suffix = normalized.strip_suffix('i').unwrap_or(&normalized);
    if without_imaginary_suffix
        .parse::<f64>()
        .is_ok_and(f64::is_finite)
        || without_imaginary_suffix.contains("0x")
    {
        return Ok((Token::OtherConstant, rest));
    }
    Err(syntax_error())
}

/// Parses a lower-case Go integer literal. A leading zero means octal.
fn parse_integer(text: &str) -> Option<i64> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.trim_start_matches('+')),
    };
    let (radix, digits) = match digits.get(..2) {
        Some("0x") => (16, &digits[2..]),
        Some("0o") => (8, &digits[2..]),
        Some("0b") => (2, &digits[2..]),
        Some(prefix) if prefix.starts_with('0') => (8, &digits[1..]),
        _ => (10, digits),
    };

    if digits.starts_with(['+', '-']) {
        return None;
    }
    let magnitude = i128::from_str_radix(digits, radix).ok()?;
    i64::try_from(if negative { -magnitude } else { magnitude }).ok()
}

/// Lexes a character constant, starting after the opening quote.
fn lex_char(text: &str) -> Result<(Token, &str), TemplateError> {
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            '\n' => break,
            '\'' if !escaped => return Ok((Token::OtherConstant, &text[at + 1..])),
            _ => escaped = c == '\\' && !escaped,
        }
    }
    Err(TemplateError("unterminated character constant".into()))
}

/// Lexes a quoted string, starting after the opening quote.
fn lex_string(text: &str) -> Result<(Token, &str), TemplateError> {
    let unterminated = || TemplateError("unterminated quoted string".into());
    let mut value = String::new();
    let mut rest = text;
    loop {
        let c = rest.chars().next().ok_or_else(unterminated)?;
        rest = &rest[c.len_utf8()..];
        match c {
            '"' => return Ok((Token::Str(value), rest)),
            '\n' => return Err(unterminated()),
            '\\' => {
                let (c, next) = decode_escape(rest)?;
                value.push(c);
                rest = next;
            }
            c => value.push(c),
        }
    }
}

/// Decodes an escape sequence, starting after the backslash. Go's octal escapes are rejected.
fn decode_escape(text: &str) -> Result<(char, &str), TemplateError> {
    let syntax_error = || TemplateError("invalid escape sequence in a quoted string".into());
    let kind = text.chars().next().ok_or_else(syntax_error)?;
    let rest = &text[kind.len_utf8()..];
    let simple = |c| Ok((c, rest));
    let digits = match kind {
        'a' => return simple('\x07'),
        'b' => return simple('\x08'),
        'f' => return simple('\x0c'),
        'n' => return simple('\n'),
        'r' => return simple('\r'),
        't' => return simple('\t'),
        'v' => return simple('\x0b'),
        '\\' | '"' => return simple(kind),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        _ => return Err(syntax_error()),
    };

    let hex = rest.get(..digits).ok_or_else(syntax_error)?;
    let c = u32::from_str_radix(hex, 16).ok().and_then(char::from_u32);
    c.map(|c| (c, &rest[digits..])).ok_or_else(syntax_error)
}

//! Makes texts from outside safe to show: messages of an object store, names in a repository, values.
//!
//! Such a text could move the cursor of a terminal, forge a line of the log, or reverse the text around it. The code that shows
//! texts escapes them, so that no author of a message has to think of it.

/// Whether a character controls a terminal, ends a line, or changes the direction of text.
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes all control characters.
pub fn line(text: &str) -> String {
    except(text, &[])
}

/// Escapes all control characters but line feeds and tabs.
pub fn lines(text: &str) -> String {
    except(text, &['\n', '\t'])
}

fn except(text: &str, kept: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) && !kept.contains(&c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Returns Markdown that shows a text in one line or table cell, without HTML, images or hidden links.
pub fn markdown(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in line(text).chars() {
        match c {
            '<' => out.push_str("&lt;"),
            '&' => out.push_str("&amp;"),
            '\\' | '|' | '[' => out.extend(['\\', c]),
            c => out.push(c),
        }
    }
    out
}

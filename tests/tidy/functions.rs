//! Checks that functions are short, and take one step a line. It relies on formatted code: a function ends at the first `}`
//! with the function's indentation.

/// Maximum number of lines of a function, from its signature to its last brace.
const LINES_MAX: usize = 100;

fn name_of(line: &str) -> Option<&str> {
    let mut rest = line.trim_start();
    loop {
        let (word, after) = rest.split_once(' ')?;
        match word {
            "fn" => return after.split(['(', '<']).next(),
            "pub" | "const" | "async" | "pub(crate)" | "pub(super)" => rest = after,
            _ if word.starts_with("pub(in") => rest = after.split_once(") ")?.1,
            _ => return None,
        }
    }
}

/// Returns the name, the line and the length of every function that is too long.
fn too_long(text: &str) -> Vec<(String, usize, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut out = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let Some(name) = name_of(line) else { continue };
        let indent = &line[..line.len() - line.trim_start().len()];
        let closing = format!("{indent}}}");
        // The signature ends with `{`, or with `;` if the function has no body.
        let Some(open) = lines[at..].iter().position(|l| l.ends_with('{') || l.ends_with('}') || l.ends_with(';'))
        else {
            continue;
        };
        if !lines[at + open].ends_with('{') {
            continue;
        }
        let Some(len) = lines[at..].iter().position(|l| **l == closing) else { continue };
        if len + 1 > LINES_MAX {
            out.push((name.to_owned(), at + 1, len + 1));
        }
    }
    out
}

#[test]
fn functions_are_short() {
    let mut wrong = Vec::new();
    for (file, text) in crate::sources() {
        for (name, line, len) in too_long(&text) {
            wrong.push(format!("{file}:{line}: {name} has {len} lines; the maximum is {LINES_MAX}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let body = "    let x = 1;\n".repeat(LINES_MAX);
    let long = format!("impl T {{\n    pub(crate) async fn f<T>(\n        a: T,\n    ) -> T {{\n{body}    }}\n}}\n");
    assert_eq!(too_long(&long), [("f".to_owned(), 2, LINES_MAX + 4)]);
    assert_eq!(too_long("trait T {\n    fn f();\n}\n"), []);
}

/// Whether a statement binds several names to several values at once. A pattern that tests the values, as in
/// `let (Some(a), Some(b)) = (x, y) else`, is one step.
fn packs_steps(line: &str, next_line: &str) -> bool {
    let Some(rest) = line.trim_start().strip_prefix("let (") else { return false };
    let Some((names, value)) = rest.split_once(") =") else { return false };
    let value = if value.is_empty() { next_line } else { value };
    !names.contains(['(', '[', '{']) && (is_tuple(value.trim()) || value.trim() == "Default::default();")
}

/// Whether the statement that starts with this text is a tuple, and not a call such as `(a + b).split()`.
fn is_tuple(value: &str) -> bool {
    let mut depth = 0;
    for (at, c) in value.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return &value[at..] == ");";
        }
    }
    // The tuple continues on the next line.
    depth > 0
}

#[test]
fn a_line_binds_one_value() {
    let mut wrong = Vec::new();
    for (file, text) in crate::sources() {
        let lines: Vec<&str> = text.lines().collect();
        for (at, [line, next_line]) in lines.array_windows().enumerate() {
            if packs_steps(line, next_line) {
                wrong.push(format!("{file}:{}: give each name a line of its own", at + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(packs_steps("let (a, mut b) = (f(x), y);", ""));
    assert!(packs_steps("let (a, b) =", "    (x, y);"));
    assert!(packs_steps("let (a, b) = (", "    x,"));
    assert!(!packs_steps("let (a, b) = split(x);", ""));
    assert!(!packs_steps("let (a, b) = (x + y).split();", ""));
    assert!(!packs_steps("let (Some(a), Some(b)) = (x, y) else { return };", ""));
}

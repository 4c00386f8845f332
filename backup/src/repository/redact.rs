//! Removes secrets from the messages of an object store.

use super::COPY_VARIABLES;

/// Replaces the user and the password in all URLs of a text.
fn without_user_info(text: &str) -> String {
    let mut parts = text.split("://");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(['/', '?', ' ', '"', ')', '\n']).unwrap_or(part.len());
        let (host, rest) = part.split_at(end);
        let host = host.rsplit_once('@').map_or(host.to_owned(), |(_, host)| format!("***@{host}"));
        out.push_str(&format!("://{host}{rest}"));
    }
    out
}

/// Replaces signatures, tokens, keys and passwords in a message of the object store.
pub(crate) fn redact(text: &str) -> String {
    const SECRET: [&str; 7] =
        ["sig=", "X-Amz-Signature=", "X-Amz-Credential=", "X-Amz-Security-Token=", "access_token=", "key=", "token="];
    let text = &without_user_info(text);
    let mut out = text.to_owned();
    for name in SECRET {
        let mut from = 0;
        while let Some(at) = out.get(from..).and_then(|rest| rest.find(name)) {
            let start = from + at + name.len();
            let end =
                out.get(start..).and_then(|r| r.find(['&', ' ', '"', ')', '\n'])).map_or(out.len(), |e| start + e);
            out.replace_range(start..end, "***");
            from = start + 3;
        }
    }
    for var in [
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "AZURE_STORAGE_ACCOUNT_KEY",
        "AZURE_STORAGE_CLIENT_SECRET",
        "AZURE_STORAGE_SAS_KEY",
    ] {
        let secrets =
            ["", COPY_VARIABLES].into_iter().filter_map(|prefix| std::env::var(format!("{prefix}{var}")).ok());
        for secret in secrets.filter(|secret| secret.len() >= 4) {
            out = out.replace(&secret, "***");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_and_credentials_are_redacted() {
        let text = redact("GET https://x.blob/c/o?sv=2020&sig=abc%3D&se=1 (X-Amz-Credential=AK/2024) failed");
        assert_eq!(text, "GET https://x.blob/c/o?sv=2020&sig=***&se=1 (X-Amz-Credential=***) failed");
        let text = redact("proxy http://me:pass@word@proxy:80/a@b: refused (http://u@h) file:///a@b");
        assert_eq!(text, "proxy http://***@proxy:80/a@b: refused (http://***@h) file:///a@b");
    }
}

//! Classifies the errors of an object store, and writes them for users.

use std::error::Error;
use std::io;

use object_store::client::HttpError;

use super::credentials::{MALFORMED, NoCredentials};
use super::directory::NO_HARD_LINKS;
use crate::error::StoreKind;

/// Codes of S3 in answers with the status 400 that say that the same request can succeed later.
const TEMPORARY: [&str; 4] = ["RequestTimeout", "BadDigest", "IncompleteBody", "XAmzContentSHA256Mismatch"];

/// Starts of the codes with which S3 and Azure say that they can delete an object later. Azure's code is the HTTP status.
const DELETE_LATER: [&str; 7] =
    ["InternalError", "ServiceUnavailable", "SlowDown", "RequestTimeout", "408", "429", "5"];

/// Codes with which S3 and Azure refuse to read an object in cold storage.
const FROZEN: [&str; 2] = ["InvalidObjectState", "BlobArchived"];

/// Parts of the messages, in lower case, with which disks and stores say that they are full.
const FULL: [&str; 4] = ["no space left", "quota", "insufficient storage", "cap exceeded"];

/// Parts of messages that show a wrong setup, and the remedy. The first one that matches counts.
const MISCONFIGURED: [(&[&str], &str); 12] = [
    (
        &["Encountered object with invalid path"],
        "another program has left that object, and it can block restores; delete it with the tools of the store",
    ),
    (&[MALFORMED], "correct it, and start the program again"),
    (
        &["CaUsedAsEndEntity"],
        "the certificate of the store is marked as a CA; create it again with basicConstraints=CA:FALSE, and trust it with \
         AWS_CA_BUNDLE",
    ),
    (
        &["invalid peer certificate: UnknownIssuer", "invalid peer certificate: BadSignature"],
        "to trust a private CA, name its PEM file in AWS_CA_BUNDLE, or for any kind of store in SSL_CERT_FILE",
    ),
    (
        &["invalid peer certificate"],
        "the store needs a certificate that is valid now, is trusted (AWS_CA_BUNDLE), and has the host of the endpoint as an \
         alternative name",
    ),
    (
        &["received corrupt message of type InvalidContentType"],
        "the endpoint does not speak TLS; write it with http://",
    ),
    (
        &[
            "redirect without LOCATION",
            "PermanentRedirect",
            "IllegalLocationConstraintException",
            "AuthorizationHeaderMalformed",
            "AuthorizationQueryParametersError",
        ],
        "the bucket is in another region; set AWS_REGION, or add the option `region` to the URL",
    ),
    (
        &["URL scheme is not allowed"],
        "write the endpoint with https://, or allow http:// with GOOGLE_ALLOW_HTTP=true or AZURE_ALLOW_HTTP=true",
    ),
    (&["ExpiredToken"], "the temporary credentials have expired; put new ones into the environment"),
    (&["RequestTimeTooSkewed"], "the clock of this machine differs too much from that of the store; synchronize it"),
    (
        &["non-partial response"],
        "a repository needs range reads, so use another store, or bypass a proxy in front of it",
    ),
    (&[NO_HARD_LINKS], "a repository needs hard links to create files safely, so use another file system or a bucket"),
];

/// Whether the store has no room for an object. The kind of the error does not show that, because the statuses differ.
pub(crate) fn is_full(e: &crate::error::Error) -> bool {
    matches!(e, crate::error::Error::Store { text, .. } if FULL.iter().any(|part| text.to_lowercase().contains(part)))
}

/// Returns the causes of an error, from the error itself on.
fn chain(e: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let mut next: Option<&(dyn Error + 'static)> = Some(e);
    std::iter::from_fn(move || {
        let this = next?;
        next = this.source();
        Some(this)
    })
}

fn misconfigured(e: &object_store::Error) -> Option<&'static str> {
    let text = full_text(e);
    MISCONFIGURED.iter().find(|(signs, _)| signs.iter().any(|sign| text.contains(sign))).map(|(_, remedy)| *remedy)
}

/// Returns what the operator must change, if an error of the store shows that.
pub(super) fn remedy_of(e: &object_store::Error) -> Option<&'static str> {
    misconfigured(e).or_else(|| chain(e).find_map(|c| c.downcast_ref::<NoCredentials>()).map(|none| none.remedy))
}

/// Adds a likely cause to the message with which S3 has denied an action, unless it has another one.
pub(super) fn explain_denial(action: &str, text: String) -> String {
    // The answer to a lookup has no body, and so no reason.
    match action == "look up" || matches!(action, "read" | "list") && text.contains("AccessDenied") {
        true => format!("{text}; without s3:ListBucket, S3 answers 403 to listings and for objects that do not exist"),
        false => text,
    }
}

pub(crate) fn kind_of(e: &object_store::Error) -> StoreKind {
    use object_store::Error as E;
    match e {
        E::NotFound { .. } => StoreKind::NotFound,
        _ if FROZEN.iter().any(|code| full_text(e).contains(code)) => StoreKind::Frozen,
        E::AlreadyExists { .. } | E::Precondition { .. } => StoreKind::AlreadyExists,
        E::PermissionDenied { .. } | E::Unauthenticated { .. } => StoreKind::Denied,
        E::InvalidPath { .. }
        | E::NotSupported { .. }
        | E::NotImplemented { .. }
        | E::UnknownConfigurationKey { .. } => StoreKind::Unsupported,
        // The status of a metadata service proves nothing: it can be 403 or 404 until a new role is ready.
        _ if chain(e).any(|c| c.is::<NoCredentials>()) => StoreKind::Transient,
        _ if misconfigured(e).is_some() => StoreKind::Unsupported,
        _ if chain(e).any(|c| c.is::<HttpError>()) => StoreKind::Transient,
        _ => match chain(e).find_map(|c| c.downcast_ref::<io::Error>()) {
            Some(local) => kind_of_local(local),
            None => kind_of_answer(&full_text(e)),
        },
    }
}

pub(crate) fn kind_of_local(e: &io::Error) -> StoreKind {
    match e.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => StoreKind::Denied,
        io::ErrorKind::UnexpectedEof => StoreKind::OutOfRange,
        // A disk can be full or unreachable for a while.
        _ => StoreKind::Transient,
    }
}

/// Classifies an answer by its HTTP status, which the client of the store only returns as text.
fn kind_of_answer(text: &str) -> StoreKind {
    // A request to delete several objects succeeds, and has an error for each. Every store has its own code for a lock.
    if let Some((_, code)) = text.split_once("request failed for key").and_then(|(_, rest)| rest.rsplit_once("(code: "))
    {
        return match code {
            _ if code.starts_with("NoSuchKey") => StoreKind::NotFound,
            _ if DELETE_LATER.iter().any(|start| code.starts_with(start)) => StoreKind::Transient,
            _ => StoreKind::Denied,
        };
    }
    let status = text.split_once("status code: ").and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
    match status {
        Some(416) => StoreKind::OutOfRange,
        // The client says this itself if a store answers with the whole object.
        None if text.contains("Wanted range starting at") => StoreKind::OutOfRange,
        Some(401 | 403) => StoreKind::Denied,
        None if text.contains("AccessDenied") => StoreKind::Denied,
        Some(408 | 429) => StoreKind::Transient,
        Some(400) if TEMPORARY.iter().any(|code| text.contains(code)) => StoreKind::Transient,
        Some(300..=499 | 501 | 505) => StoreKind::Unsupported,
        _ => StoreKind::Transient,
    }
}

/// Returns the messages of an error and of its causes. The last cause is usually the informative one, such as a failed
/// DNS lookup.
pub(super) fn full_text(e: &object_store::Error) -> String {
    let mut text = e.to_string();
    for cause in chain(e).skip(1) {
        let more = cause.to_string();
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
    }
    without_xml(text)
}

/// Replaces an XML response in an error message with its code and message.
fn without_xml(mut text: String) -> String {
    let Some(start) = text.find("<?xml").or_else(|| text.find("<Error>")) else { return text };
    let answer = text.split_off(start);
    let part = |name: &str| {
        let from = answer.split_once(&format!("<{name}>"))?.1;
        Some(from.split_once(&format!("</{name}>"))?.0.to_owned())
    };
    let parts: Vec<String> = ["Code", "Message"].into_iter().filter_map(part).collect();
    text.push_str(&if parts.is_empty() { answer } else { parts.join(": ") });
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_xml_response_is_reduced_to_its_code_and_message() {
        let xml = "404 Not Found: <?xml version=\"1.0\"?>\n<Error><Code>NoSuchBucket</Code><Message>It does not exist</Message><RequestId>7</RequestId></Error>";
        assert_eq!(without_xml(xml.to_owned()), "404 Not Found: NoSuchBucket: It does not exist");
        let no_head = "403: <Error><Code>AccessDenied</Code></Error>";
        assert_eq!(without_xml(no_head.to_owned()), "403: AccessDenied");
        for same in ["connection refused", "<?xml nonsense", "500: <Error><Code>cut"] {
            assert_eq!(without_xml(same.to_owned()), same);
        }
    }
}

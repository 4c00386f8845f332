//! The calls of S3 and Google Cloud Storage that a repository needs.

use std::ops::Bound;

use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::{Answer, Behavior, Contents, Entry, Object, Request};

/// Number of names in a page of a listing.
const PAGE: usize = 1000;
const ETAG: &str = "\"1\"";

fn denied() -> Answer {
    Answer::refusal(403, "AccessDenied", "Access Denied")
}

pub(crate) fn answer(contents: &Mutex<Contents>, behavior: &Behavior, request: &Request, body: Bytes) -> Answer {
    let upload = request.parameter("uploadId").and_then(|id| id.parse::<u64>().ok());
    let has = |name| request.parameter(name).is_some();
    match (request.method.as_str(), upload) {
        ("GET", _) if request.is_listing() => list(&contents.lock(), behavior, request),
        ("GET" | "HEAD", _) => get(&contents.lock(), request),
        _ if behavior.read_only => denied(),
        ("POST", _) if has("delete") => delete_many(&mut contents.lock(), behavior, &body),
        ("POST", _) if has("uploads") => {
            let mut contents = contents.lock();
            contents.last_upload += 1;
            let id = contents.last_upload;
            contents.uploads.insert(id, Default::default());
            Answer::new(200, format!("<Result><UploadId>{id}</UploadId></Result>"))
        }
        (_, Some(id)) => continue_upload(contents, behavior, request, id, body),
        ("PUT", None) => put(&mut contents.lock(), behavior, request, body),
        ("DELETE", None) if behavior.no_delete => denied(),
        ("DELETE", None) => {
            contents.lock().objects.remove(&request.object());
            Answer::new(204, "")
        }
        _ => Answer::refusal(501, "NotImplemented", "A repository does not need this."),
    }
}

fn put(contents: &mut Contents, behavior: &Behavior, request: &Request, bytes: Bytes) -> Answer {
    // Each of the two stores ignores the other's header.
    let is_conditional = match request.headers.get("authorization") {
        Some(login) if login.starts_with("Bearer ") => {
            request.headers.get("x-goog-if-generation-match").is_some_and(|n| n == "0")
        }
        _ => request.headers.contains_key("if-none-match"),
    };
    match is_conditional {
        false if behavior.no_overwrite => return denied(),
        true if contents.objects.contains_key(&request.object()) => {
            return Answer::refusal(412, "PreconditionFailed", "The object exists.");
        }
        _ => {}
    }
    contents.objects.insert(request.object(), Object { bytes, written: Timestamp::now(), is_frozen: false });
    let body = if request.method == "POST" { format!("<Result><ETag>{ETAG}</ETag></Result>") } else { String::new() };
    Answer::new(200, body).with("etag", ETAG)
}

/// Adds a part to an upload, or completes or aborts it.
fn continue_upload(contents: &Mutex<Contents>, behavior: &Behavior, request: &Request, id: u64, body: Bytes) -> Answer {
    let unknown = || Answer::refusal(404, "NoSuchUpload", "The specified upload does not exist.");
    if let Some(number) = request.parameter("partNumber").and_then(|n| n.parse().ok()) {
        let added = contents.lock().uploads.get_mut(&id).map(|parts| parts.insert(number, body));
        return added.map_or_else(unknown, |_| Answer::new(200, "").with("etag", ETAG));
    }
    let Some(parts) = contents.lock().uploads.remove(&id) else { return unknown() };
    if request.method == "DELETE" {
        return Answer::new(204, "");
    }
    if parts.values().rev().skip(1).any(|part| part.len() < 5 << 20) {
        return Answer::refusal(400, "EntityTooSmall", "A part is smaller than the minimum allowed size.");
    }
    let whole = parts.into_values().collect::<Vec<_>>().concat();
    put(&mut contents.lock(), behavior, request, whole.into())
}

fn get(contents: &Contents, request: &Request) -> Answer {
    let name = request.object();
    let object = contents.objects.get(&name).cloned().or_else(|| contents.generated.as_ref()?.get(&name));
    let Some(Object { bytes, written, is_frozen }) = object else {
        return Answer::refusal(404, "NoSuchKey", "The specified key does not exist.");
    };
    if is_frozen && request.method == "GET" {
        return Answer::refusal(403, "InvalidObjectState", "The operation is not valid for the object's storage class");
    }
    Answer::content(request, &bytes, written)
}

impl Answer {
    /// The response to a read of an object, or of a range of it.
    #[must_use]
    pub fn content(request: &Request, bytes: &Bytes, written: Timestamp) -> Self {
        let range = request.headers.get("range").and_then(|r| r.strip_prefix("bytes=")?.split_once('-'));
        let answer = match range.map(|(first, last)| (first.parse().unwrap_or(0), last.parse().unwrap_or(usize::MAX))) {
            None => Answer::new(200, bytes.clone()),
            Some((first, _)) if first >= bytes.len() => {
                return Answer::refusal(416, "InvalidRange", "The requested range is not satisfiable");
            }
            Some((first, last)) => {
                let last = last.min(bytes.len() - 1);
                let range = format!("bytes {first}-{last}/{}", bytes.len());
                Answer::new(206, bytes.slice(first..=last)).with("content-range", range)
            }
        };
        answer.with("etag", ETAG).with("last-modified", written.strftime("%a, %d %b %Y %H:%M:%S GMT"))
    }
}

fn delete_many(contents: &mut Contents, behavior: &Behavior, body: &[u8]) -> Answer {
    let mut results = String::new();
    for name in String::from_utf8_lossy(body).split("<Key>").skip(1).filter_map(|rest| rest.split("</Key>").next()) {
        results.push_str(&if behavior.no_delete {
            format!("<Error><Key>{name}</Key><Code>AccessDenied</Code><Message>Access Denied</Message></Error>")
        } else {
            contents.objects.remove(name);
            format!("<Deleted><Key>{name}</Key></Deleted>")
        });
    }
    Answer::new(200, format!("<DeleteResult>{results}</DeleteResult>"))
}

/// Returns the stored and the generated objects in order, from a name on.
fn entries<'a>(contents: &'a Contents, from: &str) -> impl Iterator<Item = Entry> + use<'a> {
    let stored = contents.objects.range::<str, _>((Bound::Included(from), Bound::Unbounded));
    let mut stored = stored.map(|(name, object)| (name.clone(), object.bytes.len(), object.written)).peekable();
    let mut generated = contents.generated.as_ref().map(|objects| objects.list(from)).into_iter().flatten().peekable();
    std::iter::from_fn(move || match stored.peek() {
        Some(next) => generated.next_if(|entry| entry < next).or_else(|| stored.next()),
        None => generated.next(),
    })
}

fn list(contents: &Contents, behavior: &Behavior, request: &Request) -> Answer {
    let prefix = request.parameter("prefix").unwrap_or_default();
    let after = request.parameter("continuation-token").or_else(|| request.parameter("start-after"));
    let is_included = behavior.inclusive && request.parameter("continuation-token").is_none();
    let from =
        after.map(|after| if is_included { after } else { after + "\0" }).unwrap_or_default().max(prefix.clone());
    let in_folders = request.parameter("delimiter").is_some();
    let mut found = entries(contents, &from);
    let mut page = Vec::<Entry>::new();
    let mut end = String::new();
    while let Some(entry) = found.next().filter(|(name, ..)| name.starts_with(&prefix)) {
        if let Some((folder, _)) =
            entry.0.strip_prefix(&prefix).and_then(|rest| rest.split_once('/')).filter(|_| in_folders)
        {
            end.push_str(&format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>"));
            // `0` is the character after the slash.
            found = entries(contents, &format!("{prefix}{folder}0"));
        } else if let Some((last, ..)) = page.get(PAGE - 1).filter(|_| !in_folders) {
            end = format!("<NextContinuationToken>{last}</NextContinuationToken>");
            break;
        } else {
            page.push(entry);
        }
    }
    if behavior.unordered {
        page.reverse();
    }
    let row = |(name, size, written): &Entry| {
        format!("<Contents><Key>{name}</Key><LastModified>{written:.3}</LastModified><Size>{size}</Size></Contents>")
    };
    Answer::new(200, format!("<ListBucketResult>{}{end}</ListBucketResult>", page.iter().map(row).collect::<String>()))
}

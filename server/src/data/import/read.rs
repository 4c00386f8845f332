//! Reads JSON Lines or CSV, and groups the records into batches of operations. The reader stops at the first invalid line.

use mainstay_engine::limits::BATCH_BYTES_MAX;
use mainstay_status::format::time;
use tokio::sync::mpsc;

use super::batch::{Batch, BatchSize};
use super::csv::{ColumnArgs, Header};
use super::json;
use super::lines::LineReader;
use super::record::{self, ParsedLine};

/// The input is invalid at this line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InputError {
    pub(super) line: u64,
    pub(super) what: String,
}

pub(super) struct BatchReader {
    pub(super) lines: LineReader,
    pub(super) columns: ColumnArgs,
    pub(super) size: BatchSize,
}

impl BatchReader {
    /// Sends batches until the input ends, a line is invalid, or the receiver is closed. Blocks.
    pub(super) fn run(mut self, out: &mpsc::Sender<Result<Batch, InputError>>) {
        if let Err(error) = self.read(|batch| out.blocking_send(Ok(batch)).is_ok()) {
            let _ = out.blocking_send(Err(error));
        }
    }

    fn read(&mut self, send: impl Fn(Batch) -> bool) -> Result<(), InputError> {
        let lines = &mut self.lines;
        let mut batch = Batch::default();
        let mut header = None;
        let mut is_first = true;
        while lines.advance_to_record().map_err(|what| InputError { line: lines.number, what })? {
            let line = lines.number;
            let invalid = |what| InputError { line, what };
            if is_first && lines.text.trim().contains('\r') {
                let what = r"the lines end with CR alone; use `tr '\r' '\n' < FILE | mainstay import -`";
                return Err(invalid(what.to_owned()));
            }
            if std::mem::take(&mut is_first) && !is_json(&lines.text) {
                header = Some(Header::find(lines, &self.columns).map_err(invalid)?);
                continue;
            }
            let parsed = match &mut header {
                None => json::parse(&lines.text, time::now_us()),
                Some(header) => match header.read(lines).map_err(invalid)? {
                    Some(row) => record::check(row, time::now_us()),
                    None => continue,
                },
            };
            let ParsedLine { operation, lost } = parsed.map_err(invalid)?;
            let Some(operation) = operation else {
                batch.expired += 1;
                continue;
            };
            if batch.is_full(&operation, &lost, self.size) && !send(std::mem::take(&mut batch)) {
                return Ok(());
            }
            batch.lost = lost;
            batch.add(line, operation);
            if batch.lost.is_some() && batch.bytes > BATCH_BYTES_MAX as u64 {
                return Err(invalid("these lines have the same field \"lost\", but no write is that large".to_owned()));
            }
        }
        if batch.records > 0 || batch.expired > 0 {
            send(batch);
        }
        Ok(())
    }
}

fn is_json(first_line: &str) -> bool {
    first_line.trim_start().starts_with(['{', '[']) || first_line.trim() == "null"
}

#[cfg(test)]
mod tests {
    use super::super::lines::LINE_BYTES_MAX;
    use super::record::{Operation, OperationKind};
    use super::*;

    fn batches(input: Vec<u8>, is_zstd: bool, records_max: usize) -> Vec<Result<Batch, InputError>> {
        let lines = match LineReader::new(Box::new(std::io::Cursor::new(input)), is_zstd) {
            Ok(lines) => lines,
            Err(e) => return vec![Err(InputError { line: 1, what: e.to_string() })],
        };
        let reader = BatchReader { lines, columns: ColumnArgs::default(), size: BatchSize::of_records(records_max) };
        let (tx, mut rx) = mpsc::channel(1);
        std::thread::scope(|s| {
            s.spawn(move || reader.run(&tx));
            let mut all = Vec::new();
            while let Some(b) = rx.blocking_recv() {
                all.push(b);
            }
            all
        })
    }

    fn put(key: &str, value: &str) -> Operation {
        Operation {
            key: key.into(),
            kind: OperationKind::Put { value: value.into(), ttl: None, metadata: mainstay_client::Metadata::default() },
        }
    }

    #[test]
    fn deletes_stay_in_order_and_a_range_gets_its_own_batch() {
        let lines = [
            r#"{"key":"a","value":"1"}"#,
            r#"{"key":"a","delete":true}"#,
            r#"{"key":"b","end":"c","delete":true}"#,
            r#"{"key":"a","end":"z","delete":true}"#,
            r#"{"key":"","value":"2"}"#,
        ];
        let all = batches(lines.join("\n").into(), false, 100);
        let operations: Vec<_> = all.into_iter().map(|b| b.unwrap().operations).collect();
        let of = |key: &str, kind| vec![Operation { key: key.into(), kind }];
        let range = |key, end: &str| of(key, OperationKind::DeleteRange(end.into()));
        assert_eq!(operations, [of("a", OperationKind::Delete), range("b", "c"), range("a", "z"), vec![put("", "2")]]);
    }

    #[test]
    fn batches_know_their_line_numbers() {
        let text = "{\"key\":\"a\",\"value\":\"1\"}\n\n{\"key\":\"b\",\"value_base64\":\"Mg==\"}\r\n{\"key\":\"c\",\"value\":\"3\"}";
        let all: Vec<_> = batches(text.into(), false, 2).into_iter().map(Result::unwrap).collect();
        assert_eq!(all.len(), 2);
        assert_eq!(all[0].operations, [put("a", "1"), put("b", "2")]);
        assert_eq!((all[0].first_line, all[0].last_line, all[0].records, all[0].bytes), (1, 3, 2, 4));
        assert_eq!((all[1].first_line, all[1].last_line, &all[1].operations[..]), (4, 4, &[put("c", "3")][..]));
    }

    #[test]
    fn the_last_line_for_a_key_wins() {
        let text =
            "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n{\"key\":\"a\",\"value\":\"3\"}\n";
        let all = batches(text.into(), false, 500);
        let batch = all.into_iter().next().unwrap().unwrap();
        assert_eq!((batch.operations.clone(), batch.records), (vec![put("a", "3"), put("b", "2")], 3));
    }

    #[test]
    fn an_invalid_line_is_reported_and_its_batch_is_dropped() {
        let good = "{\"key\":\"a\",\"value\":\"1\"}\n";
        for (bad, says) in [
            ("{\"key\":\"a\"}", "missing \"value\""),
            ("{\"value\":\"a\"}", "missing \"key\""),
            ("{\"key\":\"a\",\"value\":1}", "string"),
            ("{\"key\":\"a\",\"vlaue\":\"1\"}", "unknown field `vlaue`"),
            ("{\"key\":\"a\",\"value\":\"1\"", "EOF"),
            ("nonsense", "column"),
            ("{\"key\":\"a\",\"value_base64\":\"!\"}", "not base64"),
            ("{\"key\":\"a\",\"value\":\"1\",\"ttl_ms\":0}", "greater than 0"),
            ("[1]", "JSON array"),
            ("{\"key\":\"a\",\"value\":\"1\",\"delete\":true}", "cannot have a value"),
            ("{\"key\":\"b\",\"end\":\"b\",\"delete\":true}", "after"),
            ("{\"key\":\"a\",\"value\":\"1\",\"end\":\"b\"}", "needs"),
        ] {
            let text = format!("{good}{good}{good}{bad}\n{good}");
            let mut all = batches(text.into(), false, 2);
            let error = all.pop().unwrap().unwrap_err();
            assert_eq!(error.line, 4, "{bad}");
            assert!(error.what.contains(says), "{bad}: {}", error.what);
            assert!(all.len() <= 1 && all.iter().all(|b| b.as_ref().unwrap().last_line < 3), "{bad}");
        }
        let key = format!("{{\"key\":\"{}\",\"value\":\"\"}}", "k".repeat(65_536));
        assert!(batches(key.into(), false, 2).pop().unwrap().unwrap_err().what.contains("the limit is 65535"));
    }

    #[test]
    fn a_line_that_is_too_long_is_rejected() {
        let all = batches(vec![b' '; LINE_BYTES_MAX + 2], false, 2);
        assert!(all[0].as_ref().unwrap_err().what.contains("longer than"));
    }

    #[test]
    fn zstd_is_detected_by_its_first_bytes() {
        let text = "{\"key\":\"a\",\"value\":\"1\"}\n";
        let packed = zstd::encode_all(text.as_bytes(), 0).unwrap();
        assert_eq!(batches(packed.clone(), false, 2)[0].as_ref().unwrap().operations, [put("a", "1")]);
        let mut cut = packed;
        cut.truncate(cut.len() - 3);
        assert!(batches(cut, true, 2)[0].as_ref().unwrap_err().what.contains("incomplete frame"));
        assert!(batches(Vec::new(), false, 2).is_empty());
    }

    #[test]
    fn a_batch_has_a_maximum_size() {
        let big = "x".repeat(900 << 10);
        let line = |k: &str| format!("{{\"key\":\"{k}\",\"value\":\"{big}\"}}\n");
        let all = batches([line("a"), line("b")].concat().into(), false, 500);
        assert_eq!(all.iter().map(|b| b.as_ref().unwrap().records).collect::<Vec<_>>(), [1, 1]);
    }
}

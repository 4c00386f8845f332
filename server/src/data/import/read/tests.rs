//! What the reader makes of files, without a cluster.

use std::io::{Cursor, Read};
use std::time::Duration;

use mainstay_engine::KeyBound;

use super::super::lines::LINE_BYTES_MAX;
use super::record::{Operation, OperationKind};
use super::*;

/// The time of the cluster, in January 2027.
const NOW_US: u64 = 1_800_000_000_000_000;

/// A line that the reader has refused, with the message and the advice of the command.
#[derive(Debug)]
struct Refusal {
    line: u64,
    what: String,
}

impl From<InputError> for Refusal {
    fn from(error: InputError) -> Self {
        let line = error.line;
        let error = error.explain("");
        let advice = crate::failure::classify(&error).next.unwrap_or_default();
        Self { line, what: format!("{error:#} {advice}") }
    }
}

fn reader(input: impl Read + Send + 'static, is_zstd: bool, records_max: usize) -> BatchReader {
    BatchReader {
        lines: LineReader::new(Box::new(input), is_zstd).unwrap(),
        columns: ColumnArgs::default(),
        size: BatchSize::of_records(records_max),
        rule: AmbiguityRule::new(false),
        clock: Box::new(|| Ok(NOW_US)),
    }
}

fn run(mut reader: BatchReader) -> (Vec<Result<Batch, Refusal>>, InputCounts) {
    let all = std::cell::RefCell::new(Vec::new());
    let keep = |batch| {
        all.borrow_mut().push(Ok(batch));
        true
    };
    let read = reader.read(keep);
    let mut all = all.into_inner();
    let counts = read.map_err(|error| all.push(Err(error.into()))).unwrap_or_default();
    (all, counts)
}

fn batches(input: Vec<u8>, is_zstd: bool, records_max: usize) -> Vec<Result<Batch, Refusal>> {
    run(reader(Cursor::new(input), is_zstd, records_max)).0
}

/// Returns the operations of a text, with the line of each.
fn operations(text: &str, is_literal: bool) -> Result<Vec<(u64, Operation)>, Refusal> {
    let reader = reader(Cursor::new(text.to_owned()), false, 1);
    let (all, _) = run(BatchReader { rule: AmbiguityRule::new(is_literal), ..reader });
    all.into_iter().map(|batch| batch.map(|mut batch| (batch.first_line, batch.operations.remove(0)))).collect()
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
    let range = |key, end: &str| of(key, OperationKind::DeleteRange(KeyBound::Key(end.into())));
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
    let text = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n{\"key\":\"a\",\"value\":\"3\"}\n";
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
        ("{\"key\":\"a\",\"value\":\"1\"", "cut off"),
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

fn ttl_ms(text: &str) -> Result<Option<u128>, Refusal> {
    match &operations(text, false)?[..] {
        [(_, Operation { kind: OperationKind::Put { ttl, .. }, .. })] => Ok(ttl.as_ref().map(Duration::as_millis)),
        other => panic!("{text}: {other:?}"),
    }
}

#[test]
fn an_expiry_becomes_a_ttl_in_every_notation() {
    let json = |rest: &str| ttl_ms(&format!(r#"{{"key":"a","value":"1",{rest}}}"#));
    for number in ["3600000", "3600000.0", "3.6e6", "\"3600000\""] {
        assert_eq!(json(&format!("\"ttl_ms\":{number}")).unwrap(), Some(3_600_000), "{number}");
    }
    assert_eq!(json(&format!("\"expiry_us\":{}", NOW_US + 4001)).unwrap(), Some(5));
    assert_eq!(json("\"expiry_us\":0").unwrap(), None);
    for wrong in
        ["\"ttl_ms\":1.5", "\"ttl_ms\":-1e3", "\"ttl_ms\":\"1h\"", "\"ttl_ms\":[1]", "\"expiry_us\":1,\"ttl_ms\":1"]
    {
        assert!(json(wrong).is_err(), "{wrong}");
    }
    for (column, number) in [
        ("Ttl Ms", "3600000"),
        ("TTL (ms)", "3600000.00"),
        ("ttlMs", "3.600000E+06"),
        ("Expiry-Us", "1800003600000000"),
        ("expiry_us", "1.800003600E+15"),
    ] {
        assert_eq!(ttl_ms(&format!("Key,Value,{column}\na,1,{number}\n")).unwrap(), Some(3_600_000), "{column}");
    }
    for wrong in ["1.5", "1.5E+00", "1E+30", "3.600.000", "inf"] {
        assert!(ttl_ms(&format!("key,value,ttl_ms\na,1,{wrong}\n")).is_err(), "{wrong}");
    }
}

#[test]
fn records_are_read_in_every_layout_and_with_every_line_break() {
    for (text, lines) in [
        ("key,value\nä,\"]\"\n\nb,2\n", [2, 4]),
        ("\n\tkey\tvalue\n0\tä\t]\n1\tb\t2", [3, 4]),
        ("{\"key\":\"ä\",\"value\":\"]\"}\n{\"key\":\"b\",\"value\":\"2\"}\n", [1, 2]),
        ("{\n  \"key\": \"ä\",\n  \"value\": \"]\"\n}\n{\n  \"key\": \"b\",\n  \"value\": \"2\"\n}\n", [1, 5]),
        (r#"[{"key":"ä","value":"]"},{"key":"b","value":"2"}]"#, [1, 1]),
        ("\n [\n  {\n \"key\":\"ä\",\n\"value\":\"]\"\n  } ,\n  {\"key\":\"b\",\"value\":\"2\"}\n]\n", [3, 7]),
        ("[]\n[{\"key\":\"ä\",\"value\":\"]\"}]\n{\"key\":\"b\",\"value\":\"2\"}", [2, 3]),
    ] {
        for line_break in ["\n", "\r\n", "\r"] {
            let text = text.replace('\n', line_break);
            let expected = [(lines[0], put("ä", "]")), (lines[1], put("b", "2"))];
            assert_eq!(operations(&text, false).unwrap(), expected, "{text:?}");
        }
    }
}

#[test]
fn a_line_break_inside_a_value_stays() {
    for (text, value) in [
        ("key,value\na,x\ry\n", "x\ry"),
        ("key,value\ra,\"x\ry\nz\r\n\"\r", "x\ry\nz\r\n"),
        ("key,value\r\r\na,\"x\r\ny\"\r\r\n", "x\r\ny"),
    ] {
        assert_eq!(operations(text, false).unwrap().pop().unwrap().1, put("a", value), "{text:?}");
    }
}

#[test]
fn no_start_of_an_array_or_a_record_passes_for_a_whole_file() {
    let record = r#"{"key":"a","value":"1","expiry_us":1900000000000000}"#;
    for whole in [record.to_owned(), format!("[{record},\n{record}\n]"), record.replace('{', "{\n")] {
        assert!(operations(&whole, true).is_ok(), "{whole}");
        for end in 1..whole.len() {
            let refusal = operations(&whole[..end], true).unwrap_err();
            assert!(refusal.what.contains("missing"), "{}: {}", &whole[..end], refusal.what);
        }
    }
}

#[test]
fn an_invalid_array_is_reported_with_its_line_and_element() {
    for (text, line, says) in [
        ("[$,\n$,\n]", 3, "ends with a comma"),
        ("[$\n$]", 2, "one comma"),
        ("[,$]", 1, "one comma"),
        ("[$,[\"a\",null,\"1\"]]", 1, "element 2 of the array: this is a JSON array"),
        ("[$,$,7]", 1, "element 3 of the array: invalid type"),
        ("[$,\n{\n\"key\":\"b\",\n\"ttl\":5}]", 2, "unknown field `ttl`"),
        ("[$,\n{\n\"key\":\"b\",\n\"value\":ä}]", 2, "(line 4, column 9)"),
        ("[{\"key\":\"a\",\"value\":1}]", 1, "`jq -c '.[] | (.value | values) |= tostring' FILE"),
        ("[$] more", 1, "expected value"),
        ("{\n\"a\": {\"b\": 1},\n\"c\": \"2\"\n}", 1, "`jq -c 'to_entries[] | (.value | values) |= tostring' FILE"),
    ] {
        let refusal = operations(&text.replace('$', r#"{"key":"a","value":"1"}"#), false).unwrap_err();
        assert!(refusal.line == line && refusal.what.contains(says), "{text}: {refusal:?}");
    }
}

#[test]
fn the_first_elements_of_an_array_are_sent_before_its_line_ends() {
    let start = Cursor::new(format!("[{}", r#"{"key":"a","value":"1"},"#.repeat(3)));
    let mut reader = reader(start.chain(std::io::repeat(b' ')), false, 1);
    let sent = std::cell::Cell::new(0);
    reader.read(|batch| sent.replace(batch.records) != 0).unwrap();
    assert_eq!(sent.get(), 1);
}

#[test]
fn a_line_with_two_readings_is_refused_unless_the_import_is_literal() {
    for (text, line, says, literal) in [
        ("key|value\nb|1\na|\"dark\"\n", 3, "sqlite3 -csv", "dark"),
        ("key|value\na|\"x|y\"\n", 2, "quotes", "x|y"),
        ("key\tvalue\na\t\"\"\n", 2, "quotes", ""),
        ("key|value|note\na|1|\"x\nb|2|y\"\n", 2, "quotes", "1"),
        ("key\tvalue\na\tone\\ntwo\n", 2, "FORMAT csv", "one\\ntwo"),
        ("key\tvalue\na\tC:\\\\temp\n", 2, "backslash", "C:\\\\temp"),
        ("key,value\na,\\N\n", 2, "NULL", "\\N"),
        ("key,value\na,\\x4142\n", 2, "value_base64", "\\x4142"),
        ("| key | value |\n|-----|-------|\n| a | 3 |\n", 2, "dashes", "3"),
        ("key,value\na,1\nTotal,1\n\n", 3, "totals", "1"),
        ("b,2\nkey,value\na,1\n", 1, "above the CSV header", "1"),
        ("Report\nkey,value,pttl\na,4,3600\n", 2, "unknown column \"pttl\"", "4"),
        ("key,value,ttl\na,4,3600\n", 1, "multiply seconds by 1,000", "4"),
        ("key,value,isDeleted\na,4,true\n", 1, "\"delete\"", "4"),
        ("key,value,valid_until\na,4,2031-01-01\n", 1, "\"expiry_us\"", "4"),
        ("key,value,ttl_ms\na,2,\nb,1,1900000000000\n", 3, "Unix time", "2"),
        ("key,value,deleted\na,4,true\n", 1, "\"delete\"", "4"),
        ("key,value,expiry_us\na,2,\na,1,1900000000\n", 3, "microseconds", "2"),
        ("key,value,expiry_us\na,2,\nb,1,1.9E+15\n", 3, "rounded", "2"),
        (
            "{\"key\":\"a\",\"value\":\"2\"}\n{\"key\":\"a\",\"value\":\"1\",\"expiry_us\":1900000000000}",
            2,
            "1974",
            "2",
        ),
    ] {
        let refusal = operations(text, false).unwrap_err();
        assert!(refusal.line == line && refusal.what.contains(says), "{text:?}: {refusal:?}");
        assert!(refusal.what.contains("--literal"), "{text:?}: {refusal:?}");
        let of_a = operations(text, true).unwrap().into_iter().rfind(|(_, operation)| operation.key == b"a");
        assert_eq!(of_a.unwrap().1, put("a", literal), "{text:?}");
    }
}

#[test]
fn a_line_with_one_reading_needs_no_flag() {
    for (text, value) in [
        ("key,value\nb,C:\\temp\na,\"\"\"dark\"\"\"\n", "\"dark\""),
        ("\"key\"\t\"value\"\n\"a\"\t\"C:\\temp\"\n", "C:\\temp"),
        ("key\tvalue\tnote\na\tC:\\Users\\tom 5\"\t\"\\N\"\n", "C:\\Users\\tom 5\""),
        ("key\tvalue\na\t\"say \"\"hi\"\"\"\n", "say \"hi\""),
        ("key\tvalue\na\t\"one\ntwo\"\n", "one\ntwo"),
        ("key\tvalue\na\t\"one\ttwo\"\n", "one\ttwo"),
        ("key,value\nTotal,1\na,2\n", "2"),
        ("Report,\nkey,value\na,1\n", "1"),
        ("Exported,today\n\nkey,value\na,1\n", "1"),
    ] {
        assert_eq!(operations(text, false).unwrap().pop().unwrap().1, put("a", value), "{text:?}");
    }
}

#[test]
fn the_reader_counts_expired_records_repeated_keys_and_ignored_lines() {
    let text = format!("Report\nkey,value,expiry_us\na,1,\nb,1,{NOW_US}\nc,1,\nkey,value,expiry_us\na,2,\na,3,\n");
    let (all, counts) = run(reader(Cursor::new(text), false, 2));
    assert_eq!(all.into_iter().map(|batch| batch.unwrap().records).sum::<u64>(), 4);
    assert_eq!(counts, InputCounts { expired: 1, repeated: 2, repeated_is_lower_bound: false, ignored_lines: 2 });
}

#[test]
fn only_an_expiry_needs_the_time_of_the_cluster() {
    let text = format!("key,value,ttl_ms,expiry_us\na,1,5,\nb,1,,\nc,1,,{NOW_US}\n");
    let clock = Box::new(|| anyhow::bail!("no primary"));
    let (mut all, _) = run(BatchReader { clock, ..reader(Cursor::new(text), false, 1) });
    let refusal = all.pop().unwrap().unwrap_err();
    assert!(refusal.line == 4 && refusal.what.contains("no primary"), "{refusal:?}");
}

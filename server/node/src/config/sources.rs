//! Reads configuration values from defaults, a file, the environment and flags. Later layers
//! override earlier ones. `settings.rs` interprets the values.

use std::collections::BTreeMap;
use std::path::Path;

use super::hook::HIDDEN;
use super::schema::{VARIABLE_PREFIX, find, nearest};
use super::syntax::without_secrets;
use super::{ConfigError, KEYS, ValueOrigin};

/// A value as text, and where it came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourcedValue {
    /// The value as text.
    pub text: String,
    /// Where it came from.
    pub origin: ValueOrigin,
}

/// The variable from which all commands take the key of a repository. A node that ignored it would upload its data unencrypted.
pub const KEY_FILE_VARIABLE: &str = "MAINSTAY_KEY_FILE";
pub(super) const KEY_FILE: &str = "archive.key_file";

/// The settings that name a file which a node only reads. The data directory is not among them, so that it never moves.
const INPUT_FILES: [&str; 6] = ["tls.cert", "tls.key", "tls.ca", "access.admin_token_file", KEY_FILE, "copy.key_file"];

/// Maximum size of a configuration file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Configuration values by key. Later layers override earlier ones.
#[derive(Clone, Debug)]
pub struct ConfigLayers {
    values: BTreeMap<&'static str, SourcedValue>,
}

impl ConfigLayers {
    /// Returns the built-in defaults.
    #[must_use]
    pub fn defaults() -> Self {
        let value = |text: &str| SourcedValue { text: text.to_owned(), origin: ValueOrigin::Default };
        let values = KEYS.iter().filter_map(|k| Some((k.path, value(k.default?)))).collect();
        Self { values }
    }

    /// Returns the value of a key, if any layer has one.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<&SourcedValue> {
        self.values.get(path)
    }

    /// Returns the trimmed text of a key, which is empty if no layer has one.
    pub(super) fn text(&self, path: &str) -> &str {
        self.get(path).map_or("", |value| value.text.trim())
    }

    /// Whether a key has a value. An empty text removes the value of an earlier layer.
    pub(super) fn is_set(&self, path: &str) -> bool {
        !self.text(path).is_empty()
    }

    /// Whether a key has a value that is not just its default.
    pub(super) fn is_explicit(&self, path: &str) -> bool {
        self.is_set(path) && self.get(path).is_some_and(|value| value.origin != ValueOrigin::Default)
    }

    /// Returns the error for the value of a key. It names the origin and shows no secrets.
    pub(super) fn invalid(&self, path: &str, what: impl Into<String>) -> ConfigError {
        let value = self.get(path);
        let shown =
            |value: &SourcedValue| if path == "events.hook" { HIDDEN.into() } else { without_secrets(&value.text) };
        ConfigError::Invalid {
            key: path.to_owned(),
            text: value.map(shown).unwrap_or_default(),
            origin: value.map_or(ValueOrigin::Default, |v| v.origin.clone()),
            what: what.into(),
        }
    }

    /// Sets one key.
    ///
    /// # Errors
    /// `UnknownKey`: there is no such key.
    pub fn set(&mut self, path: &str, text: String, origin: ValueOrigin) -> Result<(), ConfigError> {
        let Some(key) = find(path) else {
            return Err(ConfigError::UnknownKey { key: path.to_owned(), origin, nearest: nearest(path) });
        };
        self.values.insert(key.path, SourcedValue { text, origin });
        Ok(())
    }

    /// Adds a TOML file, which overrides earlier layers. Its relative paths of certificates and keys start at its directory.
    ///
    /// # Errors
    /// `Read`, and the errors of [`ConfigLayers::add_toml`].
    pub fn add_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let name = path.display().to_string();
        let read = |source| ConfigError::Read { path: name.clone(), source };
        let text = read_bounded(path).map_err(read)?;
        self.add_toml(&text, &name)?;
        let origin = ValueOrigin::File(name);
        for (key, value) in &mut self.values {
            if INPUT_FILES.contains(key) && value.origin == origin {
                value.text = beside(path, value.text.trim());
            }
        }
        Ok(())
    }

    /// Adds TOML text, which overrides earlier layers. `name` is the file name for error messages.
    ///
    /// # Errors
    /// `Syntax`, `UnknownKey`, or `Invalid` for a nested value.
    pub fn add_toml(&mut self, text: &str, name: &str) -> Result<(), ConfigError> {
        let origin = || ValueOrigin::File(name.to_owned());
        // Never quote the file. It may be the wrong one, and contain a secret.
        let syntax = |e: toml::de::Error| {
            let before = e.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.split('\n').count();
            let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
            ConfigError::Syntax {
                path: name.to_owned(),
                what: format!("line {line}, column {column}: {}", e.message()),
            }
        };
        let table: toml::Table = text.parse().map_err(syntax)?;
        for (section, inside) in table {
            let toml::Value::Table(inside) = inside else {
                return Err(ConfigError::UnknownKey { nearest: nearest(&section), key: section, origin: origin() });
            };
            for (key, value) in inside {
                let path = format!("{section}.{key}");
                let Some(text) = to_text(value) else {
                    let what = "expected a value, a list of strings or a table of strings".to_owned();
                    return Err(ConfigError::Invalid { key: path, text: "…".to_owned(), origin: origin(), what });
                };
                self.set(&path, text, origin())?;
            }
        }
        Ok(())
    }

    /// Adds the variables `MAINSTAY__SECTION__KEY`, which override earlier layers.
    ///
    /// # Errors
    /// `UnknownKey`: a variable has the prefix but does not match a key, or differs from that of a key only in its underscores.
    /// A node must not run without a setting that its operator believes to be in effect.
    pub fn add_environment(
        &mut self,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<(), ConfigError> {
        for (name, text) in variables {
            let Some(rest) = name.strip_prefix(VARIABLE_PREFIX) else {
                let Some(right) = meant_for(&name) else { continue };
                let origin = ValueOrigin::Environment(name.clone());
                return Err(ConfigError::UnknownKey { key: name, origin, nearest: Some(right) });
            };
            let path = rest.to_lowercase().replacen("__", ".", 1);
            match self.set(&path, text, ValueOrigin::Environment(name.clone())) {
                Err(ConfigError::UnknownKey { origin, nearest, .. }) => {
                    let nearest = nearest.and_then(|n| find(&n)).map(super::ConfigKey::variable);
                    return Err(ConfigError::UnknownKey { key: name, origin, nearest });
                }
                other => other?,
            }
        }
        Ok(())
    }

    /// Uses the key that [`KEY_FILE_VARIABLE`] names, unless a layer has named another one. Call this after the last layer.
    pub fn fall_back_on_key_file(&mut self, file: &str) {
        // An empty variable is kept, too, so that the rules can refuse it.
        if !self.is_set(KEY_FILE) {
            let origin = ValueOrigin::Environment(KEY_FILE_VARIABLE.to_owned());
            self.values.insert(KEY_FILE, SourcedValue { text: file.to_owned(), origin });
        }
    }
}

/// Returns the path of a file that a configuration file names.
fn beside(configuration: &Path, text: &str) -> String {
    let written = Path::new(text);
    let beside = configuration.with_file_name(written);
    // Releases up to 0.8.0 looked in the working directory, and their configurations must keep working.
    let is_only_in_working_directory = !beside.exists() && written.exists();
    if text.is_empty() || written.starts_with("~") || is_only_in_working_directory {
        return text.to_owned();
    }
    beside.display().to_string()
}

/// Returns the variable of a setting that differs from `name` only in its underscores.
fn meant_for(name: &str) -> Option<String> {
    let rest = name.strip_prefix("MAINSTAY_")?.replace("__", "_");
    // The command line reads those of TLS, and passes them on.
    let key = KEYS.iter().find(|key| key.section() != "tls" && key.path.replace('.', "_").to_uppercase() == rest)?;
    Some(key.variable())
}

/// Converts a value to text. Lists become `a,b`, and tables become `k=a,l=b`.
fn to_text(value: toml::Value) -> Option<String> {
    let scalar = |v: toml::Value| match v {
        toml::Value::String(s) => Some(s),
        v @ (toml::Value::Integer(_) | toml::Value::Boolean(_)) => Some(v.to_string()),
        toml::Value::Float(_) | toml::Value::Datetime(_) | toml::Value::Array(_) | toml::Value::Table(_) => None,
    };
    match value {
        toml::Value::Array(items) => Some(items.into_iter().map(scalar).collect::<Option<Vec<_>>>()?.join(",")),
        toml::Value::Table(t) => {
            let pair = |(k, v)| Some(format!("{k}={}", scalar(v)?));
            Some(t.into_iter().map(pair).collect::<Option<Vec<_>>>()?.join(","))
        }
        one => scalar(one),
    }
}

#[expect(clippy::disallowed_methods, reason = "the operator's file, read before there is a store")]
fn read_bounded(path: &Path) -> std::io::Result<String> {
    use std::io::Read;
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(std::io::Error::other(format!(
            "larger than {FILE_BYTES_MAX} bytes; is this a configuration file?"
        )));
    }
    mainstay_status::format::file::decode(&bytes, "the settings")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layers(file: bool, environment: bool, flag: bool) -> SourcedValue {
        let mut l = ConfigLayers::defaults();
        if file {
            l.add_toml("[node]\nid = 2\n", "f.toml").unwrap();
        }
        if environment {
            l.add_environment([("MAINSTAY__NODE__ID".to_owned(), "3".to_owned())]).unwrap();
        }
        if flag {
            l.set("node.id", "4".to_owned(), ValueOrigin::Flag("--node-id".to_owned())).unwrap();
        }
        l.get("node.id").unwrap().clone()
    }

    #[test]
    fn flags_override_environment_file_and_defaults() {
        for bits in 0..8 {
            let file = bits & 1 != 0;
            let environment = bits & 2 != 0;
            let flag = bits & 4 != 0;
            let (text, origin) = match (file, environment, flag) {
                (_, _, true) => ("4", "flag --node-id"),
                (_, true, _) => ("3", "environment MAINSTAY__NODE__ID"),
                (true, ..) => ("2", "file f.toml"),
                _ => ("1", "default"),
            };
            let got = layers(file, environment, flag);
            assert_eq!((got.text.as_str(), got.origin.to_string().as_str()), (text, origin), "{bits:03b}");
        }
    }

    #[test]
    fn unknown_keys_name_their_origin_and_the_nearest_key() {
        let mut l = ConfigLayers::defaults();
        let e = l.add_toml("[storage]\nmemtabel_bytes = 1\n", "f.toml").unwrap_err().to_string();
        assert_eq!(e, "unknown key `storage.memtabel_bytes` (file f.toml); did you mean `storage.memtable_bytes`?");
        let e = l.add_environment([("MAINSTAY__NODE__IDD".to_owned(), "3".to_owned())]).unwrap_err().to_string();
        assert!(e.ends_with("did you mean `MAINSTAY__NODE__ID`?"), "{e}");
        let e = l.add_toml("memtable_bytes = 1\n", "f.toml").unwrap_err().to_string();
        assert!(e.ends_with("did you mean `storage.memtable_bytes`?"), "{e}");
        let e = l.add_toml("[storage\n", "f.toml").unwrap_err().to_string();
        assert!(e.contains("line 1"), "{e}");
    }

    #[test]
    fn a_variable_with_single_underscores_is_refused() {
        let refusal = |name: &str| ConfigLayers::defaults().add_environment([(name.to_owned(), "2".to_owned())]).err();
        for key in KEYS.iter().filter(|key| key.section() != "tls") {
            let error = refusal(&key.variable().replace("__", "_")).unwrap().to_string();
            assert!(error.ends_with(&format!("did you mean `{}`?", key.variable())), "{error}");
        }
        assert!(refusal("MAINSTAY_NODE__ID").is_some());
        // Kubernetes sets the last three for a service named mainstay.
        let others = ["TLS_CERT", "ENDPOINTS", "KEY_FILE", "PORT", "SERVICE_HOST", "PORT_7400_TCP_ADDR"];
        for name in others {
            assert!(refusal(&format!("MAINSTAY_{name}")).is_none(), "{name}");
        }
    }

    #[test]
    fn the_key_of_the_commands_applies_unless_the_node_has_its_own() {
        for (toml, expected) in
            [("", "shell.key"), ("archive.key_file = ''", "shell.key"), ("archive.key_file = 'own'", "own")]
        {
            let mut l = ConfigLayers::defaults();
            l.add_toml(toml, "f").unwrap();
            l.fall_back_on_key_file("shell.key");
            assert_eq!(l.text(KEY_FILE), expected, "{toml}");
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the operator's files")]
    fn keys_and_certificates_are_found_beside_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f.toml");
        let text = |key: &str, written: &str| {
            std::fs::write(&file, format!("{key} = '{written}'")).unwrap();
            let mut l = ConfigLayers::defaults();
            l.add_file(&file).unwrap();
            l.text(key).to_owned()
        };
        let beside = |name: &str| dir.path().join(name).display().to_string();
        for key in INPUT_FILES {
            assert_eq!(text(key, "keys/a"), beside("keys/a"));
            // The last one exists in the working directory of the test.
            for unchanged in ["", "/etc/a", "~/a", "Cargo.toml"] {
                assert_eq!(text(key, unchanged), unchanged);
            }
        }
        std::fs::write(beside("Cargo.toml"), "").unwrap();
        assert_eq!(text(KEY_FILE, "Cargo.toml"), beside("Cargo.toml"));
        assert_eq!(text("node.data", "data"), "data");
    }

    #[test]
    fn peers_can_be_a_string_a_list_or_a_table() {
        for text in
            ["peers = \"1=a:1,2=b:2\"", "peers = [\"1=a:1\", \"2=b:2\"]", "peers = { 1 = \"a:1\", 2 = \"b:2\" }"]
        {
            let mut l = ConfigLayers::defaults();
            l.add_toml(&format!("[node]\n{text}\n"), "f").unwrap();
            assert_eq!(l.get("node.peers").unwrap().text, "1=a:1,2=b:2");
        }
        let mut l = ConfigLayers::defaults();
        assert!(matches!(l.add_toml("[node]\nid = [[1]]\n", "f"), Err(ConfigError::Invalid { .. })));
    }
}

//! Switches for the models of this crate. They apply to one thread, and exist only in tests.

/// A rule that a model can omit, to show that its checks detect the omission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OmittedRule {
    ReadAfterFence,
    CheckAfterUpload,
    OrderByFences,
    ReportLeftBehind,
    FenceTimeout,
    UploadInterval,
    DeleteMarkers,
    NameAcrossPages,
    BeyondTheEnd,
}

#[cfg(test)]
thread_local! {
    pub(crate) static OMITTED: std::cell::Cell<Option<OmittedRule>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn omits(rule: OmittedRule) -> bool {
    OMITTED.get() == Some(rule)
}

#[cfg(not(test))]
pub(crate) const fn omits(_: OmittedRule) -> bool {
    false
}

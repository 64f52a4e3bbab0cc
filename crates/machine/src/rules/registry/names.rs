//! How requests name a service and its instances.

use crate::entry::rule_error::{RuleError, RuleErrorCode, check_token, ensure};
use crate::types::*;

/// The limit in bytes for the name of a service, the id of an instance, an address and a host.
pub(super) const NAME_BYTES_MAX: usize = 255;

/// The instance that a request names. Without a token, any registration of it matches.
#[derive(Clone, Copy)]
pub(super) struct InstanceRef<'a> {
    pub(super) service: &'a str,
    pub(super) instance: &'a str,
    pub(super) token: Option<u64>,
}

impl<'a> InstanceRef<'a> {
    pub(super) fn new(service: &'a str, instance: &'a str, token: Option<u64>) -> Self {
        Self { service, instance, token }
    }

    pub(super) fn check(self) -> Result<(), RuleError> {
        check_label("service", self.service)?;
        check_token("token", self.token)?;
        check_label("instance", self.instance)
    }

    /// Refuses a token that does not belong to the current registration. `current` is zero if there
    /// is none.
    pub(super) fn check_token(self, current: Revision) -> Result<(), RuleError> {
        let Self { service, instance, token } = self;
        let Some(token) = token.filter(|token| *token != current.0) else { return Ok(()) };
        let reason = match current {
            Revision(0) => format!(
                "registration {token} of instance `{instance}` of service `{service}` has ended"
            ),
            current => format!(
                "token {token} of instance `{instance}` of service `{service}` is stale: it is \
                 registered under token {current}"
            ),
        };
        Err(RuleError::new(RuleErrorCode::Fenced, reason)
            .fact("presented", token)
            .fact("token", current))
    }

    pub(super) fn error(self, code: RuleErrorCode, reason: String) -> RuleError {
        RuleError::new(code, reason).fact("service", self.service).fact("instance", self.instance)
    }

    pub(super) fn missing(self) -> RuleError {
        let reason = format!("service `{}` has no instance `{}`", self.service, self.instance);
        self.error(RuleErrorCode::NotFound, reason)
    }

    /// The error for an instance whose session has ended, but which is still listed because too
    /// many instances failed at once. The owner gets the same error code as if the instance had
    /// been removed.
    pub(super) fn session_ended(self, token: Revision) -> RuleError {
        let Self { service, instance, .. } = self;
        let reason = format!(
            "the session of instance `{instance}` of service `{service}` has ended: register it \
             again"
        );
        self.error(RuleErrorCode::NotFound, reason).fact("token", token)
    }
}

/// Checks the name of a service, or the id of an instance.
pub(super) fn check_label(field: &str, name: &str) -> Result<(), RuleError> {
    ensure(is_name(name), field, "a name must have 1 to 255 bytes and no control characters")
}

pub(super) fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

//! Errors of the `remote` command, and advice for the error codes of the control API.

use miette::Diagnostic;
use serde_json::Value;
use streamcast_proto::Schema;
use streamcast_table::TableLayout;

use crate::error_report::TypeErasedDiagnostic;

/// A control API request that was rejected, or whose operation did not succeed in time.
#[derive(Debug, thiserror::Error, Diagnostic)]
pub(super) enum ControlApiOperationError {
    #[error("no control API at this address (HTTP 404)")]
    #[diagnostic(code(remote_no_control_api), help("Pass the broker's `control_listen` address to --broker."))]
    NoControlApi,

    #[error("the broker responded with {status}{}", api_code.as_ref().map(|code| format!(" {code}")).unwrap_or_default())]
    #[diagnostic(code(remote_rejected), help("The HTTP API reference explains the control API's error codes."))]
    Rejected { status: u16, api_code: Option<String> },

    #[error("the broker rejected the declaration{}", reason.as_ref().map(|it| format!(": {it}")).unwrap_or_default())]
    #[diagnostic(
        code(remote_invalid_declaration),
        help("A column cannot change its type, and sort columns must be scalar. The broker's log has the details.")
    )]
    InvalidDeclaration { reason: Option<String> },

    #[error("operation {id} failed")]
    #[diagnostic(
        code(remote_operation_failed),
        help(
            "The broker's log has the cause. Repeat the command to retry, or stop the broker and run `undeclare \
             NAME` to abandon the operation."
        )
    )]
    OperationFailed { id: String },

    #[error("operation {id} at revision {revision} is still running after {waited_s} s")]
    #[diagnostic(
        code(remote_operation_pending),
        help("The operation continues. Check it with `remote streams NAME`, or pass a longer --wait.")
    )]
    OperationPending { id: String, revision: Value, waited_s: u64 },
}

/// Reports an error response of the control API, with advice for its code.
pub(super) fn rejection(status: u16, api_code: Option<&str>) -> TypeErasedDiagnostic {
    let report = TypeErasedDiagnostic::new(&ControlApiOperationError::Rejected {
        status,
        api_code: api_code.map(str::to_owned),
    });
    match api_code.and_then(advice) {
        Some(help) => report.suggest(help),
        None => report,
    }
}

/// Explains why the control API rejected a stream declaration. The response gives no reason, so the schema and sort
/// order are validated again locally to find it.
pub(super) fn invalid_declaration(declaration: &Value) -> TypeErasedDiagnostic {
    let schema = match Schema::compile_strict(&declaration["schema"], true) {
        Ok(schema) => schema,
        Err(error) => return TypeErasedDiagnostic::new(&error).context("the broker rejected the declaration"),
    };
    if let Err(error) = TableLayout::for_new_log(&schema) {
        return TypeErasedDiagnostic::new(&error).context("the broker rejected the declaration");
    }
    let sort_by = declaration["sort_by"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let sort_by: Vec<String> = sort_by.map(str::to_owned).collect();
    let reason =
        schema.invalid_sort_column(&sort_by).map(|(column, reason)| format!("sort column `{column}` {reason}"));
    let profile = declaration["storage_profile"].as_str().filter(|_| reason.is_none());
    let report = TypeErasedDiagnostic::new(&ControlApiOperationError::InvalidDeclaration { reason });
    match profile {
        Some(profile) => {
            report.suggest(format!("Check that --profile {profile} is in the broker's [registry.profiles]."))
        }
        None => report,
    }
}

/// Advice for the common error codes of the control API.
fn advice(api_code: &str) -> Option<&'static str> {
    Some(match api_code {
        "authentication_required" => {
            "Put USER:PASSWORD@ into --broker, or a token into STREAMCAST_TOKEN. The token takes precedence."
        }
        "forbidden" => {
            "The broker needs a [registry] section, and its policy must grant this action. Without a policy, only \
             clients on the broker's host may manage it."
        }
        "management_disabled" => "Add a [registry] section to the broker's configuration.",
        "body_too_large" => "Raise `control_max_bytes` in the broker's [registry] section.",
        "precondition_required" => "The stream already exists.",
        "precondition_failed" => "The stream was changed concurrently. Retry the command.",
        "transition_pending" => {
            "Another operation is running, or has failed and must be retried with the same command. To abandon it, \
             stop the broker and run `undeclare NAME`."
        }
        "collection_changed" => "Streams kept changing during the listing. Retry the command.",
        "profile_revision_changed" => {
            "A stream uses a profile or revision that [registry.profiles] no longer has. The broker's log names them."
        }
        "identity_mismatch" => {
            "A stream that was never served has no log to migrate. Serve and stop it first, or stop the broker and \
             `undeclare` it."
        }
        "must_be_stopped" => "Run `remote stop` first. A retired stream cannot be changed.",
        "unknown_stream" => {
            "`remote streams` lists the managed streams. Streams from `create` or the batch API must first be adopted \
             with `remote create`; streams in the configuration file cannot be managed."
        }
        "static_stream" => "The stream is declared in the broker's configuration. Change it there.",
        "migration_required" => {
            "The stream exists with a different schema or sort order. Declare it with those, then run `remote \
             migrate`. A stream without a schema first needs an offline `migrate`."
        }
        "invalid_name" => {
            "A name has up to 128 letters, digits, `_`, `.` and `-`, starts with a letter or digit, and is not \
             reserved."
        }
        "retired_stream" => "A retired stream is read-only, and `remote retire` is permanent. Declare a new stream.",
        "unbound_stream" => "The stream was never served, so there is nothing to retire.",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_names_the_api_code_only_if_there_is_one() {
        assert_eq!(rejection(403, Some("forbidden")).to_string(), "the broker responded with 403 forbidden");
        assert_eq!(rejection(307, None).to_string(), "the broker responded with 307");
    }
}

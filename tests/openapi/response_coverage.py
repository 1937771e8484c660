"""Compares the responses listed in the broker's OpenAPI document with the responses observed."""

import json
import re

from support.settings import REPOSITORY

#: Responses that cannot be triggered reliably on a single broker, each with the test that covers it.
SHOWN_ELSEWHERE = {
    (429, "control_unavailable"): "concurrent_mutations_are_limited_to_max_pending",
    (503, "broker_unavailable"): "mutation_whose_commit_fails_is_retryable_and_not_stored",
    (503, "broker_stopping"): "shutdown_during_validation_is_reported",
    (409, "foreign_stream"): "test_a_foreign_stream_cannot_be_created",
}

#: Statuses and error codes of the control and batch API contracts. The OpenAPI document must list all of them.
CONTRACTS = {
    "/control/v1": {
        (401, "authentication_required"), (403, "forbidden"), (503, "broker_unavailable"), (428, "idempotency_key_required"),
        (400, "invalid_idempotency_key"), (415, "json_required"), (415, "identity_encoding_required"), (413, "body_too_large"), (400, "invalid_json"),
        (429, "control_unavailable"), (503, "control_unavailable"), (409, "static_stream"), (403, "management_disabled"),
        (409, "idempotency_mismatch"), (503, "broker_stopping"), (422, "invalid_name"), (404, "unknown_stream"),
        (428, "precondition_required"), (412, "precondition_failed"), (422, "invalid_declaration"), (403, "history_prefix_protected"),
        (409, "transition_pending"), (409, "must_be_stopped"), (409, "migration_required"), (409, "immutable_storage"),
        (422, "invalid_desired"), (409, "retired_stream"), (409, "unbound_stream"), (422, "invalid_migration"),
        (409, "identity_mismatch"), (429, "operation_queue_full"), (500, "internal_error"), (400, "invalid_pagination"),
        (409, "collection_changed"), (409, "profile_revision_changed"), (404, "unknown_operation"), (400, "query_not_allowed"),
        (200, None), (202, None),
    },
    "/v1/streams": {
        (400, "invalid_request"), (400, "invalid_json"), (400, "invalid_cursor"), (400, "invalid_where"), (400, "invalid_entry_id"),
        (400, "invalid_name"), (400, "invalid_validator"), (401, "authentication_required"), (403, "forbidden"),
        (404, "stream_not_found"), (409, "idempotency_key_reused"), (409, "stream_exists"), (409, "stream_is_configured"),
        (409, "stream_is_declared"), (409, "stream_is_taken_over"),
        (409, "history_is_guarded"), (409, "stream_not_durable"), (409, "stream_retired"),
        (410, "stream_deleted"), (410, "cursor_expired"),
        (413, "request_too_large"), (415, "identity_encoding_required"), (422, "validation_failed"), (422, "invalid_schema"), (429, "too_many_requests"),
        (429, "too_many_failures"), (503, "unavailable"), (200, None), (201, None), (202, None),
    },
}


class ResponseCoverage:
    """Records the observed responses per operation and checks them against `/openapi.json`."""

    def __init__(self, document: dict):
        self.named: dict[tuple[str, str], set] = {}
        for path, methods in document["paths"].items():
            for method, operation in methods.items():
                if "responses" in operation:
                    self.named[method.upper(), path] = set(described(operation["responses"]))
        self.had: dict[tuple[str, str], set] = {operation: set() for operation in self.named}

    def operations(self) -> list[tuple[str, str]]:
        return list(self.named)

    def operation(self, method: str, target: str) -> tuple[str, str]:
        """Returns the documented operation that matches a request."""
        parts = target.split("?")[0].split("/")
        for known, path in self.named:
            pattern = path.split("/")
            if known == method and len(pattern) == len(parts) and all(a == b or a.startswith("{") for a, b in zip(pattern, parts)):
                return known, path
        raise AssertionError(f"{method} {target} is not described")

    def take(self, method: str, target: str, status: int, code: str | None) -> None:
        """Records a response and asserts that it is documented."""
        operation = self.operation(method, target)
        assert (status, code) in self.named[operation], f"{method} {target}: {status} {code} is not described"
        self.had[operation].add((status, code))

    def missing(self) -> list[str]:
        """Lists documented responses that were never observed."""
        lines = []
        for (method, path), named in self.named.items():
            for status, code in sorted(named - self.had[method, path], key=str):
                if (status, code) not in SHOWN_ELSEWHERE:
                    lines.append(f"{method} {path}: {status} {code or ''}")
        sources = [path.read_text() for folder in ("crates", "src") for path in (REPOSITORY / folder).rglob("*.rs")]
        sources += [path.read_text() for path in (REPOSITORY / "tests/replication").glob("*.py")]
        for name in SHOWN_ELSEWHERE.values():
            if not any(f"fn {name}()" in source or f"def {name}(" in source for source in sources):
                lines.append(f"there is no test {name}")
        return lines

    def undescribed(self) -> list[str]:
        """Lists contract responses that the OpenAPI document lacks."""
        lines = []
        for prefix, wanted in CONTRACTS.items():
            named = set().union(*(codes for (_, path), codes in self.named.items() if path.startswith(prefix)))
            lines += [f"{prefix}: {status} {code or ''}" for status, code in sorted(wanted - named, key=str)]
        return lines


def described(responses: dict):
    for status, response in responses.items():
        codes = re.findall(r"`(\w+)`", response["description"]) if int(status) >= 400 else [None]
        assert codes, f"{status} has no code: {response['description']}"
        yield from ((int(status), code) for code in codes)


class ApiResponse:
    def __init__(self, status: int, headers: dict, body: str):
        self.status, self.headers, self.body = status, headers, body

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def code(self) -> str | None:
        return self.json["error"]["code"] if self.status >= 400 else None

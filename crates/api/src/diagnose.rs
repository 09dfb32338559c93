//! `POST /v1/diagnose`, used by `agent test`, `trace`, `capture` and `report --all`. Read-only
//! steps use POST too, so that they require the token.

use axum::extract::{Request, State};

use crate::response::HandlerResult;
use crate::v1::{ApiState, json_result, read_json};

pub(crate) async fn relay(State(api): ApiState, request: Request) -> HandlerResult {
    let order = read_json(&api, request, api.limits.max_list_body).await?;
    Ok(json_result(api.backends.diagnostics.diagnose(order).await))
}

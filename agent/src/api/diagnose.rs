//! `POST /v1/diagnose`: for `agent test`, `trace`, `capture` and `report --all`. A POST also where
//! nothing changes, so that it needs the token.

use axum::extract::{Request, State};

use super::answer::Answer;
use super::v1::{Shared, answer, read};

pub(super) async fn relay(State(api): Shared, request: Request) -> Answer {
    let order = read(&api, request, api.limits.max_list).await?;
    Ok(answer(api.backend.diagnose(order).await))
}

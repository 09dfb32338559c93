//! The API server, and the books about what it was asked.

use std::sync::Arc;
use std::time::Duration;

use kube::Client;

use super::super::{Comeback, pace};
use super::Failure;

/// How a request went.
#[derive(Debug, Clone, Copy)]
pub enum Outcome<'a> {
    /// It was answered.
    Ok,
    /// It failed, or was refused.
    Failed(&'a kube::Error),
    /// No answer in time.
    Late,
}

impl Outcome<'_> {
    /// `ok`, the code of the answer, or `-`.
    pub fn code(&self) -> String {
        match self {
            Self::Ok => "ok".to_owned(),
            Self::Failed(kube::Error::Api(status)) => status.code.to_string(),
            Self::Failed(_) | Self::Late => "-".to_owned(),
        }
    }
}

/// Takes note of a request: verb, resource, and how it went.
pub type Note = Arc<dyn Fn(&'static str, &'static str, Outcome<'_>) + Send + Sync>;

/// A client whose requests are noted.
#[derive(Clone)]
pub struct Asked {
    /// How it is asked.
    pub client: Client,
    note: Note,
    crowd: Arc<dyn Fn() -> usize + Send + Sync>,
    comeback: Option<Comeback>,
}

impl Asked {
    /// Nothing is sent yet.
    pub fn new(client: Client, note: Note) -> Self {
        Self { client, note, crowd: Arc::new(|| 0), comeback: None }
    }

    /// Pauses after an outage end with it.
    #[must_use]
    pub fn until(self, comeback: Comeback) -> Self {
        Self { comeback: Some(comeback), ..self }
    }

    /// So many agents follow the same, and lose it at the same moment.
    #[must_use]
    pub fn among(self, crowd: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        Self { crowd: Arc::new(crowd), ..self }
    }

    /// How many agents ask.
    pub fn crowd(&self) -> usize {
        (self.crowd)()
    }

    /// Pauses after this failure. If it was an outage, its end ends the pause, for one agent after
    /// the other.
    pub async fn pause(&self, failure: &Failure, pause: Duration) {
        let passes = matches!(failure, Failure::Unavailable(_) | Failure::Forbidden(_));
        let Some(mut comeback) = self.comeback.clone().filter(|_| passes) else {
            return tokio::time::sleep(pause).await;
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = comeback.next() => {
                tokio::time::sleep(pace::back(self.crowd(), rand::random())).await;
            }
        }
    }

    /// Enters how a request went; `None`: no answer in time.
    pub fn note<T>(
        &self,
        verb: &'static str,
        resource: &'static str,
        answer: Option<&Result<T, kube::Error>>,
    ) {
        let outcome = match answer {
            Some(Ok(_)) => Outcome::Ok,
            Some(Err(error)) => Outcome::Failed(error),
            None => Outcome::Late,
        };
        (self.note)(verb, resource, outcome);
    }
}

//! A call whose response is passed on without its type.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::outcome::Decoder;
use super::unary::RawCall;
use crate::api::message::envelope::Envelope;
use crate::api::rpc::CallOptions;
use crate::api::rpc::destination::IntoRoute;
use crate::error::CallError;
use crate::id::NodeName;
use crate::names::Label;
use crate::session::calls::EncodedValue;
use crate::shared::Shared;
use crate::shared::method_stats::Verdict;
use crate::wire::CallSchema;

impl Decoder for OnceLock<Envelope> {
    fn decode(&self, _: &Arc<Shared>, _: &str, schema: &CallSchema, body: Bytes) -> Result<Verdict, CallError> {
        self.get_or_init(|| Envelope::from_parts(schema.schema.clone(), body));
        Ok(Verdict::Success)
    }
}

pub(crate) async fn call(
    shared: &Arc<Shared>,
    to: &NodeName,
    method: Label,
    request: EncodedValue,
    timeout: Duration,
) -> Result<Envelope, CallError> {
    let options = CallOptions { timeout, trace: None, is_idempotent: false };
    let call = RawCall { shared: shared.clone(), to: to.into_route(), method, options, retry: None };
    let response = OnceLock::new();
    call.call(Ok(request), options.start(), &response).await?;
    Ok(response.into_inner().expect("the call has succeeded"))
}

//! The signatures that let a function of [`trued_admin`] handle an operation.
//!
//! A handler takes, in this order: `&Admin`; the `Operator`, if it needs one; the path parameter,
//! the request and the uploaded stream, each if and only if the operation declares it.

use super::{BoxFuture, Call};
use trued_admin::{Admin, AdminError};
use trued_api_types::operation::{Operation, encoding};
use trued_db::Database;
use trued_model::operator::Operator;
use trued_runtime::body::{ByteStream, into_stream};

/// A function that implements `O`. `Shape` names its arguments, and only keeps the implementations
/// of this trait from overlapping.
#[diagnostic::on_unimplemented(
    message = "this function's signature does not match the operation `{O}`",
    note = "expected `&Admin`, optionally `Operator`, then the declared parameter and request"
)]
pub(crate) trait Handler<'a, O: Operation, Shape> {
    fn handle(
        self,
        admin: &'a Admin,
        call: Call<O>,
    ) -> BoxFuture<'a, Result<O::Response, AdminError>>;
}

/// Implements [`Handler`] for one signature. The bounds in brackets make sure that a handler omits
/// only what its operation does not declare.
macro_rules! signatures {
    ($(
        $shape:ident [$($bound:tt)*] fn($($argument:ty),+) =
            |$admin:ident, $call:pat_param| ($($value:expr),+);
    )+) => {$(
        pub(crate) struct $shape;

        impl<'a, O, F, Fut> Handler<'a, O, $shape> for F
        where
            O: Operation<$($bound)*>,
            F: FnOnce($($argument),+) -> Fut,
            Fut: Future<Output = Result<O::Response, AdminError>> + Send + 'a,
        {
            fn handle(
                self,
                $admin: &'a Admin,
                $call: Call<O>,
            ) -> BoxFuture<'a, Result<O::Response, AdminError>> {
                Box::pin(self($($value),+))
            }
        }
    )+};
}

signatures! {
    Plain [Parameter = (), Request = ()] fn(&'a Admin) =
        |admin, _| (admin);
    WithParameter [Request = ()] fn(&'a Admin, O::Parameter) =
        |admin, call| (admin, call.parameter);
    WithRequest [Parameter = ()] fn(&'a Admin, O::Request) =
        |admin, call| (admin, call.request);
    WithBoth [] fn(&'a Admin, O::Parameter, O::Request) =
        |admin, call| (admin, call.parameter, call.request);
    WithUpload [Encoding = encoding::Upload] fn(&'a Admin, O::Parameter, O::Request, ByteStream) =
        |admin, call| (admin, call.parameter, call.request, into_stream(call.body));

    ByOperator [Parameter = (), Request = ()] fn(&'a Admin, Operator) =
        |admin, call| (admin, call.operator);
    ByOperatorWithParameter [Request = ()] fn(&'a Admin, Operator, O::Parameter) =
        |admin, call| (admin, call.operator, call.parameter);
    ByOperatorWithRequest [Parameter = ()] fn(&'a Admin, Operator, O::Request) =
        |admin, call| (admin, call.operator, call.request);
    ByOperatorWithBoth [] fn(&'a Admin, Operator, O::Parameter, O::Request) =
        |admin, call| (admin, call.operator, call.parameter, call.request);
    ByOperatorWithUpload [Encoding = encoding::Upload]
        fn(&'a Admin, Operator, O::Parameter, O::Request, ByteStream) =
        |admin, call| (admin, call.operator, call.parameter, call.request, into_stream(call.body));

    // For an operation that the CLI also runs directly on the database, where there is no `Admin`.
    Offline [Parameter = ()] fn(&'a Database, Operator, O::Request) =
        |admin, call| (&admin.db, call.operator, call.request);
    OfflineWithBoth [] fn(&'a Database, Operator, O::Parameter, O::Request) =
        |admin, call| (&admin.db, call.operator, call.parameter, call.request);
}

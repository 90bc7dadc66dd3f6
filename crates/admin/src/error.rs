//! The error codes that this crate raises.

use waljet_fault::Code;

/// The admin endpoint's address is in use, or does not belong to this machine.
pub const ADMIN_LISTEN: Code = Code::halt("admin-listen");
/// An invalid request to the admin endpoint.
pub(crate) const ADMIN_REQUEST: Code = Code::halt("admin-request");
/// An action over HTTP without a valid token.
pub(crate) const ADMIN_TOKEN: Code = Code::halt("admin-token");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        ADMIN_LISTEN,
        "The admin endpoint, which serves the status page, health checks and metrics, could not listen on the address \
         in `admin.listen`. Either another process is using the port, or the address does not belong to this machine. \
         Set the key to another address, or to \"off\".",
    ),
    (
        ADMIN_REQUEST,
        "The admin endpoint (the HTTP server for the status page) rejected a request and changed nothing. Usually the \
         request is malformed, or was sent by a browser from another site. Send actions as a POST with the content \
         type `application/json`; in a browser, send them only from the status page itself. If `admin.listen` is a \
         loopback address, the `Host` header must also name this machine, which stops other websites from reading the \
         status through your browser.",
    ),
    (
        ADMIN_TOKEN,
        "An HTTP action was rejected because the request has no valid token. Usually no token is configured, or the \
         `Authorization: Bearer` header is missing or wrong. Set `admin.token_file` or `admin.token`, restart the \
         relay, and send that token. The routes for webhook targets use `deliver.token` instead. To repair dead \
         letters without a token, use `waljet dead-letters`, which needs write access to the dead-letter store.",
    ),
];

//! The codes of the faults that this crate finds.

use waljet_fault::Code;

/// The admin endpoint's address is in use, or does not belong to this machine.
pub const ADMIN_LISTEN: Code = Code::halt("admin-listen");
/// An invalid request to the admin endpoint.
pub const ADMIN_REQUEST: Code = Code::halt("admin-request");
/// An action over HTTP without a valid token.
pub const ADMIN_TOKEN: Code = Code::halt("admin-token");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        ADMIN_LISTEN,
        "waljet cannot listen at the address in `admin.listen`. Either another process uses the port, or the address \
         does not belong to this machine. Set the key to another address, or to \"off\".",
    ),
    (
        ADMIN_REQUEST,
        "The admin endpoint, which is the HTTP server of the status page, refused a request and did nothing. A request \
         for an action must be a POST with the content type `application/json`. A browser may send such a request only \
         from the status page itself. If only this machine can reach the address in `admin.listen`, the header `Host` \
         must also name this machine. Without that rule, a web site could read the status through your browser.",
    ),
    (
        ADMIN_TOKEN,
        "An action over HTTP needs a token in the header `Authorization: Bearer`. Set `admin.token_file` or \
         `admin.token`, restart the relay, and send that token. The routes for webhook targets need the token in \
         `deliver.token` instead. To repair dead letters without a token, use `waljet dead-letters`, which needs write \
         access to the store of dead letters.",
    ),
];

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
        "waljet cannot listen at `admin.listen`. Another process uses the port, or the address is not one of this \
         machine. Change the key, or set it to \"off\".",
    ),
    (
        ADMIN_REQUEST,
        "The admin endpoint refused a request and did nothing. An action has to be a POST with the content type \
         `application/json`, and a browser can send it only from the status page itself. If `admin.listen` is an \
         address that only this machine reaches, the header `Host` has to name this machine, too. Otherwise a web site \
         could read the status through your browser.",
    ),
    (
        ADMIN_TOKEN,
        "Actions over HTTP need a token in the header `Authorization: Bearer`. Set `admin.token_file` or \
         `admin.token`, restart the relay, and send that token. The routes of targets need `deliver.token` in the \
         same way. `waljet dead-letters` does the same without a token, if you can write to the store of dead \
         letters.",
    ),
];

//! Recognises the paths of logins, whose requests and responses contain secrets.
//!
//! This guess only withholds: a request to such a path still runs once, but the gate keeps neither
//! its response nor a digest of its content.

/// A path is treated as a login endpoint if its last segment is one of these words.
const LOGINS: [&str; 8] =
    ["login", "log_in", "log-in", "logon", "wp-login", "signin", "sign_in", "sign-in"];
/// `authenticate` is a login only below these segments and versions, unlike that of a payment.
const LOGIN_PARENTS: [&str; 9] =
    ["", "api", "auth", "user", "users", "account", "accounts", "session", "sessions"];

/// True if requests to this path are logins.
pub(crate) fn is_login(path: &str) -> bool {
    let path = path.trim_end_matches('/').to_ascii_lowercase();
    let (before, last) = path.rsplit_once('/').unwrap_or_default();
    let name = last.split('.').next().unwrap_or_default();
    let gives_tokens =
        ["oauth", "oauth2", "openid-connect"].iter().any(|word| before.ends_with(word));
    let is_version =
        |segment: &str| segment.strip_prefix('v').is_some_and(|n| n.parse::<u32>().is_ok());
    let is_about_users =
        || before.split('/').all(|it| LOGIN_PARENTS.contains(&it) || is_version(it));
    LOGINS.contains(&name)
        || (name == "token" && gives_tokens)
        || (name == "authenticate" && is_about_users())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_known_by_the_end_of_its_path() {
        for path in [
            "/login",
            "/accounts/login/",
            "/api/v1/Login",
            "/users/sign_in",
            "/signin",
            "/sign-in",
            "/log_in",
            "/log-in",
            "/logon",
            "/wp-login.php",
            "/authenticate",
            "/oauth/token",
            "/oauth2/token",
            "/realms/shop/protocol/openid-connect/token",
            "/api/authenticate",
            "/api/v1/users/authenticate",
            "/auth/authenticate/",
        ] {
            assert!(is_login(path), "{path}");
        }
        for path in [
            "/",
            "/orders",
            "/token",
            "/cards/token",
            "/logins",
            "/login/history",
            "/payments/7/authenticate",
            "/payments/authenticate",
            "/api/v1/3ds/authenticate",
            "/users/7/authenticate",
        ] {
            assert!(!is_login(path), "{path}");
        }
    }
}

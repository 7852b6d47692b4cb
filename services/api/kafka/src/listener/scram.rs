//! Parses and builds SCRAM messages (RFC 5802), without channel binding. The client's proof is verified elsewhere. The
//! first response never reveals whether the user exists.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use meridian_access::{PrincipalName, Proof, SCRAM_ITERATIONS, Salt, ScramHash, Signature};

/// GS2 header of a client that uses neither channel binding nor an authorization id.
const PLAIN_HEADER: &str = "n,,";

/// State of a SCRAM exchange after the server's first message.
#[derive(Debug)]
pub(super) struct Challenge {
    hash: ScramHash,
    principal: PrincipalName,
    header: String,
    /// The client's first message, without its GS2 header.
    first: String,
    /// The client nonce followed by the server nonce.
    nonce: String,
    answer: String,
}

impl Challenge {
    /// Builds the challenge for a client's first message, `n,,n=USER,r=NONCE`. `nonce` must be random and contain no
    /// comma.
    ///
    /// # Errors
    /// A message for the client if its message is malformed or unsupported.
    pub fn new(
        hash: ScramHash,
        message: &str,
        nonce: &str,
        salt_of: impl Fn(&PrincipalName) -> Salt,
    ) -> Result<Self, &'static str> {
        const MALFORMED: &str = "invalid first SCRAM message: expected n,,n=USER,r=NONCE";
        let (binding, rest) = message.split_once(',').ok_or(MALFORMED)?;
        let (acts_for, first) = rest.split_once(',').ok_or(MALFORMED)?;
        match binding {
            "n" | "y" => {}
            _ if binding.starts_with("p=") => {
                return Err("SCRAM channel binding is not supported; disable it in the client");
            }
            _ => return Err(MALFORMED),
        }
        // Extensions may follow.
        let mut attributes = first.split(',');
        let mut next = |name| attributes.next()?.strip_prefix(name).filter(|value| !value.is_empty());
        let (user, theirs) = (next("n=").ok_or(MALFORMED)?, next("r=").ok_or(MALFORMED)?);
        if !acts_for.is_empty() && acts_for.strip_prefix("a=") != Some(user) {
            return Err("acting as another user is not supported; omit the authorization id");
        }
        let principal = principal(user)?;
        let nonce = format!("{theirs}{nonce}");
        let answer = format!("r={nonce},s={},i={SCRAM_ITERATIONS}", BASE64.encode(salt_of(&principal).0));
        let header = format!("{binding},{acts_for},");
        Ok(Self { hash, principal, header, first: first.to_owned(), nonce, answer })
    }

    /// Returns the server's first message.
    pub fn answer(&self) -> &str {
        &self.answer
    }

    /// Extracts the proof from the client's final message, `c=HEADER,r=NONCE,p=PROOF`.
    ///
    /// # Errors
    /// A message for the client if its message is malformed or does not match this exchange.
    pub fn proof(self, message: &str) -> Result<Proof, &'static str> {
        const MALFORMED: &str = "invalid final SCRAM message: expected c=HEADER,r=NONCE,p=PROOF";
        let (last, proof) = message.rsplit_once(",p=").ok_or(MALFORMED)?;
        let mut attributes = last.split(',');
        let mut next = |name| attributes.next()?.strip_prefix(name);
        let (header, nonce) = (next("c=").ok_or(MALFORMED)?, next("r=").ok_or(MALFORMED)?);
        // Some clients always send the default header here, and librdkafka before 2.6.1 prepends its own nonce a
        // second time.
        let is_header = [self.header.as_str(), PLAIN_HEADER].iter().any(|one| BASE64.encode(one) == header);
        if !is_header || !nonce.ends_with(&self.nonce) {
            return Err("the final SCRAM message does not match the header and nonce of this connection");
        }
        let bytes = BASE64.decode(proof).map_err(|_| MALFORMED)?;
        let exchange = format!("{},{},{last}", self.first, self.answer);
        Ok(Proof { principal: self.principal, hash: self.hash, exchange, bytes })
    }
}

/// Builds the server's final message, which follows a valid proof.
pub(super) fn last_word(signature: &Signature) -> String {
    format!("v={}", BASE64.encode(&signature.0))
}

/// Maps a SCRAM username to a principal. The error does not echo the name, in case it is an API key.
fn principal(user: &str) -> Result<PrincipalName, &'static str> {
    let named = PrincipalName::new(user).or_else(|_| PrincipalName::new(format!("service:{user}")));
    named.map_err(|_| {
        "the SCRAM username must be the API key's principal: billing or service:billing for a service \
         account, user:ada@example.com for a user"
    })
}

#[cfg(test)]
mod tests {
    use meridian_access::Verifiers;

    use super::*;

    fn begun(message: &str) -> Result<Challenge, &'static str> {
        Challenge::new(ScramHash::Sha512, message, "ours", Salt::of)
    }

    #[test]
    fn the_exchange_of_rfc_7677_is_answered_as_it_is_there() {
        let salt = Salt(BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap().try_into().unwrap());
        let (theirs, ours) = ("rOprNGfwEbeRWgbNEkqO", "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0");
        let challenge = Challenge::new(ScramHash::Sha256, &format!("n,,n=user,r={theirs}"), ours, |_| salt);
        let challenge = challenge.unwrap();
        assert_eq!(challenge.answer(), format!("r={theirs}{ours},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"));
        let last = format!("c=biws,r={theirs}{ours},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let signature = Verifiers::new("pencil", salt).check(&challenge.proof(&last).unwrap()).unwrap();
        assert_eq!(last_word(&signature), "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn a_name_alone_is_a_service_accounts() {
        for (message, meant) in [
            ("n,,n=billing,r=x", "service:billing"),
            ("y,,n=service:billing,r=x,tokenauth=false", "service:billing"),
            ("n,a=user:owner,n=user:owner,r=x", "user:owner"),
        ] {
            assert_eq!(begun(message).unwrap().principal.as_str(), meant);
        }
    }

    #[test]
    fn what_is_wrong_with_a_message_is_said() {
        for (message, says) in [
            ("", "n=USER"),
            ("\0billing\0mk_1", "n=USER"),
            ("n,,n=,r=x", "n=USER"),
            ("n,,n=billing,r=", "n=USER"),
            ("n,,m=must,n=billing,r=x", "n=USER"),
            ("p=tls-unique,,n=billing,r=x", "channel binding"),
            ("n,a=other,n=billing,r=x", "authorization id"),
            ("n,,n=ada@example.com,r=x", "user:ada@example.com"),
        ] {
            assert!(begun(message).unwrap_err().contains(says), "{message:?}");
        }
        let refused = |last| begun("n,,n=billing,r=x").unwrap().proof(last).err();
        for last in ["c=biws,r=xours,p=AAAA", "c=biws,r=xxours,p=AAAA", "c=biws,r=xours,more=1,p=AAAA"] {
            assert_eq!(refused(last), None, "{last}");
        }
        for last in ["", "c=biws,r=xours", "c=biws,r=xours,p=?", "c=biws,r=x,p=AAAA", "c=eSws,r=xours,p=AAAA"]
        {
            assert!(refused(last).is_some(), "{last}");
        }
    }
}

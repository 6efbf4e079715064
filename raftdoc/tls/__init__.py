"""TLS: certificates, and what connections need of them.

    authority      a small CA: issues certificates for operators who have no other
    store          the directory that `raftdoc cert` keeps: a CA, and what it has issued
    certificates   reads what certificates say: names, dates
    contexts       files -> ssl.SSLContext, for either end of a connection; says what is wrong with the files
    failures       why a handshake failed, in words that name the remedy
    progress       whether the other side takes bytes, which the write buffer of TLS does not show; how far TLS reads
    secret_paths   whether a message may repeat the path of a key or another secret

`contexts`, `failures` and `progress` are for the client library as well. `cryptography` is loaded only where a
certificate is read or made.

Which user a certificate names: `common_name` in `certificates`.
"""

"""Values as MongoDB treats them: arithmetic, order, type names and regular expressions.

    numbers        arithmetic over integers, doubles and decimals
    order          the total order with MISSING in it, and hash keys
    collation      the order of strings in a language, and values folded to keys that have this order
    languages      the languages of text indexes
    type_names     the names and numbers of types, from `document.types`
    literals       checks the literal values of a query
    extent         limits the size of a computed value
    regex          PCRE patterns on RE2; `pattern_size` estimates their programs
    backtracking   the patterns that RE2 cannot run; `backtracking_syntax` translates them
    branch_index   finds the branches of a long `$or` that can be true

What a regular expression means, and which ones are refused, is decided in `regex.compile_pattern`.
"""

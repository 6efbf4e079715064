import gc
import linecache
import traceback

import pytest

from raftdoc.primitives import generated
from raftdoc.primitives.generated import compile_function

DIVIDE = ["def divide(number):", "    return number / divisor"]


def test_functions_of_one_source_share_code_but_not_variables():
    halve, quarter = compile_function(DIVIDE, {"divisor": 2}), compile_function(DIVIDE, {"divisor": 4})
    assert (halve(8), quarter(8)) == (4, 2)
    assert halve.__code__ is quarter.__code__


def test_traceback_shows_generated_source_even_after_its_eviction_from_the_cache():
    divide = compile_function(DIVIDE, {"divisor": 0})
    generated._compile_factory.cache_clear()
    gc.collect()
    with pytest.raises(ZeroDivisionError) as caught:
        divide(1)
    assert "return number / divisor" in "".join(traceback.format_exception(caught.value))


def test_source_is_freed_with_its_last_function():
    filename = compile_function(["def unused():", "    pass"], {}).__code__.co_filename
    assert filename in linecache.cache
    generated._compile_factory.cache_clear()
    gc.collect()
    assert filename not in linecache.cache

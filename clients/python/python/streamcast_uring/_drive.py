"""Turns an operation into a blocking method or a coroutine, so that both interfaces share its logic."""

import asyncio
import functools
from collections.abc import Callable, Coroutine, Generator
from typing import Any, ParamSpec, TypeAlias, TypeVar, cast

from ._native import Pending

P = ParamSpec("P")
T = TypeVar("T")

Operation: TypeAlias = Generator[Pending, Any, T]
"""A generator that yields each native call that it waits for, and is sent that call's result."""


def run(operation: Operation[T]) -> T:
    try:
        pending = next(operation)
        while True:
            try:
                result = pending.wait()
            except BaseException as error:
                pending = operation.throw(error)
            else:
                pending = operation.send(result)
    except StopIteration as end:
        return cast(T, end.value)


async def run_async(operation: Operation[T]) -> T:
    try:
        pending = next(operation)
        while True:
            try:
                result = await wait(pending)
            except BaseException as error:
                pending = operation.throw(error)
            else:
                pending = operation.send(result)
    except StopIteration as end:
        return cast(T, end.value)


async def wait(pending: Pending) -> Any:
    woken = asyncio.Event()
    wake = functools.partial(asyncio.get_running_loop().call_soon_threadsafe, woken.set)
    try:
        while (result := pending.poll(wake)) is None:
            await woken.wait()
            woken.clear()
        return result[0]
    finally:
        pending.cancel()


def blocking(operation: Callable[P, Operation[T]]) -> Callable[P, T]:
    @functools.wraps(operation)
    def method(*args: P.args, **kwargs: P.kwargs) -> T:
        return run(operation(*args, **kwargs))

    return method


def awaitable(operation: Callable[P, Operation[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    @functools.wraps(operation)
    async def method(*args: P.args, **kwargs: P.kwargs) -> T:
        return await run_async(operation(*args, **kwargs))

    return method

#!/usr/bin/env escript
%%! +S 1 +P 1024
%% Runs the scenarios of erlang.rs with the supervisors of OTP, and prints a line of events for each.
-module(oracle).
-mode(compile).
-export([main/1, init/1, handle_cast/2, terminate/2]).

main([File]) ->
    logger:set_primary_config(level, none),
    process_flag(trap_exit, true),
    register(journal, self()),
    ets:new(actors, [named_table, public]),
    {ok, Scenarios} = file:consult(File),
    lists:foreach(fun run/1, Scenarios).

run({Tree, Steps}) ->
    ets:delete_all_objects(actors),
    {ok, Root} = supervisor:start_link(?MODULE, Tree),
    Starts = events_until_quiet(),
    Rounds = [step(Step) || Step <- Steps],
    exit(Root, shutdown),
    receive {'EXIT', Root, _} -> ok end,
    Stops = events_until_quiet(),
    io:format("~s~n", [lists:join("|", [Starts] ++ Rounds ++ [Stops])]).

step({fail_next_start, Index}) ->
    ets:insert(actors, {{fails, Index}}),
    "";
step({Reason, Index}) ->
    gen_server:cast(ets:lookup_element(actors, {pid, Index}, 2), Reason),
    events_until_quiet().

%% Restarts have no delay, so the tree is quiet when all other processes wait, and none has run between two checks.
events_until_quiet() ->
    Before = activity(),
    erlang:yield(),
    AllWait = lists:all(fun is_waiting/1, Before),
    case AllWait andalso activity() =:= Before of
        true -> lists:join(" ", take_events());
        false -> events_until_quiet()
    end.

activity() ->
    [process_info(Pid, [status, reductions]) || Pid <- processes(), Pid =/= self()].

is_waiting([{status, waiting}, _]) -> true;
is_waiting(_) -> false.

take_events() ->
    receive
        {event, Event} -> [Event | take_events()]
    after 0 -> []
    end.

record(Sign, Index) ->
    journal ! {event, Sign ++ integer_to_list(Index)}.

child({supervisor, _, _, _} = Tree) ->
    #{id => make_ref(), type => supervisor, start => {supervisor, start_link, [?MODULE, Tree]}};
child({actor, Index, Policy} = Actor) ->
    #{id => Index, restart => Policy, start => {gen_server, start_link, [?MODULE, Actor, []]}}.

init({supervisor, Strategy, Limit, Children}) ->
    {ok, {#{strategy => Strategy, intensity => Limit, period => 86400}, [child(Child) || Child <- Children]}};
init({actor, Index, _} = Actor) ->
    process_flag(trap_exit, true),
    case {ets:member(actors, {ended, Index}), ets:take(actors, {fails, Index})} of
        %% A documented difference: a child that has ended never returns.
        {true, _} ->
            ignore;
        {false, [_]} ->
            record("!", Index),
            {stop, panic};
        {false, []} ->
            ets:insert(actors, {{pid, Index}, self()}),
            record("+", Index),
            {ok, Actor}
    end.

handle_cast(Reason, Actor) ->
    {stop, Reason, Actor}.

terminate(Reason, {actor, Index, Policy}) ->
    case Reason of
        panic -> record("!", Index);
        _ -> record("-", Index)
    end,
    case {Policy, Reason} of
        {temporary, _} -> ets:insert(actors, {{ended, Index}});
        {transient, normal} -> ets:insert(actors, {{ended, Index}});
        _ -> ok
    end.

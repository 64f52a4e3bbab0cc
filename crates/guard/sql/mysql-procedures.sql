
-- Procedures. They need MySQL 8.0.29 or later. This script only creates those that are missing:
-- `tenure guard sql mysql --replace-procedures` replaces older ones.
--
--   call tenure_fence('reports/nightly', 34, null, null);       an error if a higher token has been used
--   call tenure_fence('reports/nightly', 34, 9, '5f0c...');     with operation number and issuer
--   update page set body = 'new', version = 8 where id = 1 and version = 7;
--   call tenure_changed(row_count());                           an error if no row was changed
--
-- A driver that prepares statements on the server loses `row_count()`: give the number of changed
-- rows that the driver returned.
--
-- Their errors have these states:
--   TN001   stop: the token is stale, or of another issuer
--   TN003   no row was changed: read it again
--   40001   start over: the transaction has read old data
-- Each of them ends the transaction. The empty transaction after it holds no lock and accepts no
-- write: roll it back, or begin the next one.

do get_lock('tenure_pack', 60);
set @tenure_sql_mode = @@sql_mode;
-- The procedures keep this mode, so that wrong values cause an error.
set sql_mode = 'STRICT_ALL_TABLES';
delimiter //

-- Rolls back the open transaction, if there is one, and starts another. This is a separate
-- procedure, because a trigger that calls `tenure_fence` may not call anything that contains a
-- rollback.
create procedure if not exists tenure_restart(in may_write boolean) sql security invoker
begin
  -- Without a transaction there are no savepoints.
  declare exit handler for 1305 begin end;
  savepoint tenure_restart;
  release savepoint tenure_restart;
  rollback;
  if may_write then
    start transaction;
  else
    start transaction read only;
  end if;
end//

-- A program may ignore the error of a guard. Even then its writes must have no effect, and it must
-- not keep a lock that blocks the rightful holder.
create procedure if not exists tenure_refuse() sql security invoker
begin
  -- A trigger cannot roll back. In this case the error undoes the whole statement.
  declare continue handler for 1422 begin end;
  set @tenure_start_over = false;
  call tenure_restart(false);
end//

-- Waits at most 5 s for another transaction. Runs with the privileges of its caller. Otherwise it
-- would fail after the user who installed it was dropped.
create procedure if not exists tenure_fence(
  in in_resource varbinary(3072), in in_token bigint, in in_seq bigint, in in_issuer varbinary(64))
modifies sql data sql security invoker comment 'Tenure guards, version 2'
begin
  declare old_token, old_seq, old_uses, seen_uses, blocker bigint;
  declare old_issuer varbinary(64);
  declare is_observed, is_old boolean;
  -- MySQL accepts at most 128 characters.
  declare problem varchar(500) character set utf8mb4;
  declare old_wait int default @@innodb_lock_wait_timeout;
  declare exit handler for sqlexception
  begin
    set innodb_lock_wait_timeout = old_wait;
    call tenure_refuse();
    resignal;
  end;
  declare exit handler for 1205
  begin
    set innodb_lock_wait_timeout = old_wait;
    call tenure_refuse();
    -- Many programs continue the transaction after this error. Here they must start over.
    set @tenure_start_over = true;
    begin
      -- Without the privilege PROCESS this names no session.
      declare continue handler for sqlexception begin end;
      select id into blocker from information_schema.innodb_trx
        join information_schema.processlist on id = trx_mysql_thread_id
        where db = database() and id <> connection_id() and trx_rows_locked > 0
        order by command = 'Sleep' desc, trx_started limit 1;
    end;
    set problem = left(concat('"', left(convert(in_resource using utf8mb4), 40),
      '" is in use by another transaction, for 5 s and more. ',
      coalesce(concat('To end it: kill ', blocker), 'See: show processlist')), 128);
    resignal set message_text = problem;
  end;

  set innodb_lock_wait_timeout = 5;
  begin
    -- The connection is still in the empty transaction after a refusal, so this is the next job.
    declare continue handler for 1792
    begin
      call tenure_restart(true);
      if @tenure_start_over then
        signal sqlstate '40001' set mysql_errno = 1213,
          message_text = 'this transaction was rolled back when its fence did not pass. Start over';
      end if;
      insert into tenure_fence (resource, token) values (in_resource, 0) on duplicate key update resource = in_resource;
    end;
    insert into tenure_fence (resource, token) values (in_resource, 0) on duplicate key update resource = in_resource;
  end;
  set innodb_lock_wait_timeout = old_wait;
  repeat
    select token, seq, issuer, observe, uses into old_token, old_seq, old_issuer, is_observed, old_uses
      from tenure_fence where resource = in_resource for update;
    -- This plain read sees what all later plain reads of the transaction see.
    select max(uses) into seen_uses from tenure_fence where resource = in_resource;

    set is_old = coalesce(seen_uses, 0) < old_uses;
    set problem = case
      when is_old then 'changed after this transaction began to read. Start over, with the fence first'
      when old_issuer <> coalesce(in_issuer, '') then concat('has tokens of issuer ', old_issuer)
      when in_token is null or in_token < 1 then 'needs a token'
      when in_token < old_token then
        concat('has been used with token ', old_token, ': ', in_token, ' is stale, stop this work')
      when in_token = old_token and in_seq <= old_seq then
        concat('is past operation ', old_seq, ': ', in_seq, ' came before')
    end;
    if problem is null then
      -- With autocommit, the row is not locked after it was read. If another transaction has used
      -- it, read it again. The order matters: each assignment sees the earlier ones.
      update tenure_fence set uses = uses + 1, seq = coalesce(in_seq, if(in_token = token, seq, null)),
        token = in_token, issuer = coalesce(issuer, in_issuer) where resource = in_resource and uses = old_uses;
    end if;
  until problem is not null or row_count() > 0 end repeat;

  if problem is not null and is_observed then
    update tenure_fence set violations = violations + 1 where resource = in_resource;
  elseif problem is not null then
    set problem = left(concat('"', left(convert(in_resource using utf8mb4), 40), '" ', problem), 128);
    if is_old then
      -- The number of a deadlock, which programs and frameworks know as a reason to start over.
      signal sqlstate '40001' set message_text = problem, mysql_errno = 1213;
    end if;
    signal sqlstate 'TN001' set message_text = problem;
  end if;
end//

create procedure if not exists tenure_changed(in changed bigint) sql security invoker
begin
  if not (changed > 0) then
    call tenure_refuse();
    signal sqlstate 'TN003' set message_text = 'no row was changed: another has changed or deleted it. Read it again';
  end if;
end//

-- Some databases ignore the parts that refuse a stale token. So test each of them.
create procedure if not exists tenure_trial()
begin
  declare refused int default 0;
  begin
    declare continue handler for sqlstate 'TN001', 1242 set refused = refused + 1;
    start transaction;
    call tenure_fence('tenure/trial', 2, null, null);
    call tenure_fence('tenure/trial', 1, null, null);
    start transaction;
    call tenure_fence('tenure/trial', 2, null, null);
    insert into tenure_fence (resource, token) values ('tenure/trial', 1)
      on duplicate key update token = if(values(token) >= token, values(token), (select 1 union all select 2));
    rollback;
  end;
  if refused <> 2 then
    signal sqlstate 'TN001' set message_text = 'this database lets a stale token pass: do not use the guards here';
  end if;
end//

delimiter ;
call tenure_trial();
drop procedure if exists tenure_trial;
set sql_mode = @tenure_sql_mode;
do release_lock('tenure_pack');

select 'the procedures are older than version 2: see `tenure guard sql --help` to replace them' as warning
  from information_schema.routines where routine_schema = database() and routine_name = 'tenure_fence'
  and coalesce(cast(nullif(substring_index(routine_comment, ' ', -1), '') as unsigned), 1) < 2;
